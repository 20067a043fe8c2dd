//! A payload arrives as it was sent, or its send fails and names the field. This holds for every
//! built-in converter.

use corriere_tests::payload_check::check;
use corriere_tests::payloads::Oddity::{BeyondLong, ControlCharacter, NestedNull, NotFinite};
use corriere_tests::payloads::{Parcel, Shipment};

#[tokio::test]
async fn nested_payload_arrives_equal_or_is_refused() {
    for (settings, cannot_hold) in [
        ("type = 'json'", &[NotFinite, NestedNull][..]),
        (
            "type = 'json'\ntype_id_property = 'kind'",
            &[NotFinite, NestedNull],
        ),
        ("type = 'object'", &[NotFinite, NestedNull]),
        ("type = 'msgpack'", &[NestedNull]),
        (
            "type = 'composite'\nconverters = ['json', 'msgpack']",
            &[NotFinite, NestedNull],
        ),
        ("type = 'composite'", &[NotFinite, NestedNull]),
    ] {
        check::<Shipment>(settings, cannot_hold).await;
    }
}

#[tokio::test]
async fn xml_payload_arrives_equal_or_is_refused() {
    for name in ["xml", "soap", "soap12"] {
        let settings = format!("type = '{name}'");
        check::<Shipment>(&settings, &[ControlCharacter]).await;
        check::<Parcel>(&settings, &[ControlCharacter]).await;
    }
}

#[tokio::test]
async fn flat_payload_arrives_equal_or_is_refused() {
    check::<Parcel>("type = 'map'", &[NestedNull, BeyondLong]).await;
}

#[tokio::test]
async fn scalar_arrives_equal() {
    for name in ["json", "object", "msgpack", "text"] {
        let settings = format!("type = '{name}'");
        check::<Option<String>>(&settings, &[]).await;
        check::<u128>(&settings, &[]).await;
        check::<f32>(&settings, &[]).await;
    }
    for name in ["json", "object", "msgpack", "bytes"] {
        check::<Option<Vec<u8>>>(&format!("type = '{name}'"), &[]).await;
    }
}
