//! `cargo xtask release-check package`: checks that the crates would work if they were published. Publishes nothing.

use std::fmt::Write;

use anyhow::{Context, Result, ensure};
use cargo_metadata::Package;
use xshell::cmd;

use crate::workspace::Workspace;

/// Type-checks the README's first program and the server against the unpacked packages. All features are enabled, so
/// the check fails if a package lacks a file that any feature includes.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let (shell, target) = (&workspace.shell, &workspace.metadata.target_directory);
    let packages = Vec::from_iter(workspace.metadata.packages.iter().filter(|it| it.publish.is_none()));
    // Cargo's own verification builds each package separately, and only with its default features.
    let selection = packages.iter().map(|package| format!("--package={}", package.name));
    workspace.cargo("package --no-verify --allow-dirty").args(selection).run()?;

    let project = target.join("package/new-project");
    shell.remove_path(&project)?;
    shell.write_file(project.join("Cargo.toml"), manifest(&packages)?)?;
    shell.write_file(project.join("src/main.rs"), first_program(&shell.read_file("README.md")?)?)?;
    shell.copy_file("Cargo.lock", &project)?;
    let _directory = shell.push_dir(&project);
    for package in &packages {
        let name = directory_name(package);
        // The archived files all have one fixed time. Without `-m`, Cargo would reuse the check of an older package.
        cmd!(shell, "tar -xzmf ../{name}.crate").quiet().run()?;
        ensure!(shell.path_exists(format!("{name}/LICENSE")), "package `{name}` has no LICENSE file");
    }
    // `--locked` would fail, because the copied lockfile does not list the new project.
    cmd!(shell, "cargo check -p new-project -p corriere-server --target-dir {target}").run()?;
    Ok(())
}

/// Returns the manifest of a project that uses every feature, and finds `packages` in its own directory.
fn manifest(packages: &[&Package]) -> Result<String> {
    let find = |name: &str| {
        packages
            .iter()
            .find(|it| it.name.as_str() == name)
            .with_context(|| format!("`{name}` is not published"))
    };
    let (facade, server) = (find("corriere")?, directory_name(find("corriere-server")?));
    let (version, features) = (&facade.version, Vec::from_iter(facade.features.keys()));
    let mut manifest = format!(
        r#"[package]
name = "new-project"
edition = "2024"

[workspace]
members = ["{server}"]

[dependencies]
corriere = {{ version = "{version}", features = {features:?} }}
serde = {{ version = "1", features = ["derive"] }}

[profile.dev]
debug = false

[patch.crates-io]
"#
    );
    for package in packages {
        writeln!(manifest, r#"{}.path = "{}""#, package.name, directory_name(package))?;
    }
    Ok(manifest)
}

fn directory_name(package: &Package) -> String {
    format!("{}-{}", package.name, package.version)
}

fn first_program(readme: &str) -> Result<&str> {
    let block = readme.split("```").find_map(|block| block.strip_prefix("rust,no_run\n"));
    block.context("README.md has no `rust,no_run` block")
}
