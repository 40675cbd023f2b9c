//! Type-checks a piece of an application, for tests of the compiler's messages.
//!
//! This calls rustc on the libraries that Cargo has built for the running test, which takes a
//! fraction of a second. Cargo would build all dependencies again for `cargo check`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use super::examples::build_folder;
use super::process::output_of;

/// The crates that the checked code can name. Cargo's folder can contain several builds of each,
/// and through this library rustc finds those that belong together.
pub mod crates {
    pub use {bytes, http, http_body_util, hyper, tower, tower_redis_lock};
}

/// Tells this checkout's builds from those of a release, which the upgrade check puts beside them.
pub const CHECKOUT: &[u8] = env!("CARGO_MANIFEST_DIR").as_bytes();

const START: &str = "\
#![allow(unused)]
use test_support::compiler::crates::*;
use http::request::Parts;
use tower_redis_lock::*;
fn application(locker: Locker, id: u64) -> Result<(), Box<dyn std::error::Error>> {
";

/// Checks `statements` in a function that has a `locker` and an `id`, and can use `?`.
///
/// # Errors
///
/// The compiler's output, if it refuses the code.
pub fn check(statements: &str) -> Result<(), String> {
    static LIBRARY: LazyLock<PathBuf> = LazyLock::new(this_library);
    check_with(&LIBRARY, statements)
}

fn check_with(library: &Path, statements: &str) -> Result<(), String> {
    let folder = env::temp_dir().join(format!("compiler-{}", uuid::Uuid::new_v4()));
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("lib.rs"), format!("{START}{statements}\nOk(())\n}}\n")).unwrap();
    let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "--color=never", "--out-dir"]);
    rustc.arg(&folder).arg(folder.join("lib.rs"));
    let outputs = entries(build_folder().join("build")).flat_map(outputs_of);
    rustc.args(outputs.map(|folder| format!("-Ldependency={}", folder.display())));
    rustc.arg(format!("--extern=test_support={}", library.with_extension("rmeta").display()));
    let output = output_of(&mut rustc);
    fs::remove_dir_all(folder).unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy_owned(output.stderr)) }
}

fn entries(folder: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path())
}

/// Cargo gives each build of a package its own folder.
fn outputs_of(package: PathBuf) -> impl Iterator<Item = PathBuf> {
    entries(package).map(|build| build.join("out"))
}

/// Finds the newest build of this library that is from this checkout and has the `axum` feature.
/// That build is at least as new as the one in the running test, whose path is unknown.
fn this_library() -> PathBuf {
    let files = outputs_of(build_folder().join("build/test-support")).flat_map(entries);
    let mut builds: Vec<_> = files.filter(|path| path.extension().is_some_and(|it| it == "rlib")).collect();
    builds.sort_by_key(|path| fs::metadata(path).unwrap().modified().unwrap());
    let probe = format!(
        "let _: RouteKey; const _: () = assert!(matches!(test_support::compiler::CHECKOUT, {CHECKOUT:?}));"
    );
    let is_usable = |library: &PathBuf| check_with(library, &probe).is_ok();
    builds.into_iter().rfind(is_usable).expect("a build of test-support that rustc can use")
}
