//! Lets a test compile the code of a page instead of a copy.

mod page;

use std::path::Path;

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
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(name);
    let code = page::recipe(&path, marker).join("\n");
    // With `include_str!`, Cargo rebuilds the test when the page changes. An `impl` cannot have this constant.
    format!("const _: &str = include_str!({path:?});\n{code}").parse().expect("the recipe is Rust")
}
