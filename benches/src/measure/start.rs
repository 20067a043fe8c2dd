//! Measures the startup time of an application with many listeners and beans.

use std::fmt::Write;
use std::time::Instant;

use anyhow::Result;
use corriere::config::Document;
use corriere::prelude::*;
use serde_json::{Value, json};

const LISTENERS: usize = 200;
const BEANS: usize = 50;

#[jms_listener(queue = "q")]
async fn on_text(_text: String, _root: Bean<Root>) {}

#[derive(Debug)]
struct Root;

#[corriere::bean(type = "root")]
impl Root {
    fn new() -> Self {
        Self
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PartSettings {
    name: String,
    size: u32,
}

/// A bean with its own configuration and a dependency on another bean.
#[derive(Debug)]
struct Part {
    _number: u32,
    _size: u32,
}

#[corriere::bean(type = "part")]
impl Part {
    fn new(settings: PartSettings, _root: Bean<Root>) -> Result<Self, std::num::ParseIntError> {
        let PartSettings { name, size } = settings;
        Ok(Self {
            _number: name.parse()?,
            _size: size,
        })
    }
}

/// Times configuration parsing and application startup with an in-memory broker.
pub(super) async fn measure() -> Result<Value> {
    let mut text = "[broker]\nname = \"start\"\npersistent = false\n".to_owned();
    text += "\n[beans.root]\ntype = \"root\"\n";
    for number in 1..BEANS {
        _ = write!(
            text,
            "\n[beans.part_{number}]\ntype = \"part\"\nname = \"{number}\"\nsize = {BEANS}\n"
        );
    }
    let mut listeners = Vec::new();
    for number in 0..LISTENERS {
        let id = format!("listener_{number}");
        listeners.push(on_text::DEF.with_id(&id).queue(format!("queue.{number}")));
        _ = write!(
            text,
            "\n[listeners.{id}]\nconcurrency = \"1-4\"\nprefetch = 5\n"
        );
    }

    let start = Instant::now();
    let document = Document::from_text("config.toml", &text).map_err(Error::from)?;
    let application = Application::from_document(document).listeners(listeners);
    let running = application.start().await?;
    let elapsed = start.elapsed();
    running.stop().await;

    Ok(json!({ "startup_ms": elapsed.as_secs_f64() * 1e3 }))
}
