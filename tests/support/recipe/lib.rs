//! Lets a test compile the code of a page instead of a copy.

mod page;

use std::env;
use std::path::PathBuf;

use proc_macro::TokenStream;

/// `recipe!("guide/jobs.md", "fn prices")` expands to that page's only piece of code with this marker. The
/// page can also be a Rust file with doc comments. Neither argument can contain a quote.
///
/// The test supplies what follows `// Your code`, and the imports that a doctest checks, so that one test
/// can combine recipes. A block in `rs` has no doctest, and keeps its imports.
#[proc_macro]
pub fn recipe(arguments: TokenStream) -> TokenStream {
    let arguments = arguments.to_string();
    let [_, name, _, marker, _] = arguments.split('"').collect::<Vec<_>>()[..] else {
        panic!("expected a page and a marker");
    };
    let path = workspace().join(name);
    let code = page::recipe(&path, marker).join("\n");
    // With `include_str!`, Cargo rebuilds the test when the page changes. An `impl` cannot have this constant.
    format!("const _: &str = include_str!({path:?});\n{code}").parse().expect("the recipe is Rust")
}

/// The root of the workspace whose test is being compiled. `env!` would name the one in which this macro was
/// built, and that can be another copy with the same target folder.
fn workspace() -> PathBuf {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("Cargo compiles the test"));
    let root = package.ancestors().find(|folder| folder.join("Cargo.lock").exists());
    root.expect("the workspace has a lock file").to_owned()
}
