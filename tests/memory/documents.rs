//! The documentation's code that a test cannot include with `test_support::recipe!` equals its copy: that of
//! an example, which must stand alone, a dependency, a setting, a method or a part of a statement.

#[path = "../support/recipe/page.rs"]
mod page;

use std::fs;
use std::path::Path;

use page::{code_of, markdown, recipe};

/// A page, a marker that identifies one piece of code on it, and the file that runs that code.
#[rustfmt::skip]
const COPIES: &[(&str, &str, &str)] = &[
    ("README.md", "async fn main", "examples/basic.rs"),
    ("guide/hyper_and_tonic.md", "from_boxed", "tests/servers/guide/recipes/hyper_upload.rs"),
    ("guide/hyper_and_tonic.md", "io::Error::other", "tests/servers/guide/recipes/hyper_upload.rs"),
    ("guide/hyper_and_tonic.md", "fn book_all", "examples/grpc/src/batch.rs"),
    ("guide/hyper_and_tonic.md", "locker.with_locks(&[key]", "examples/grpc/tests/response_streams.rs"),
    ("guide/hyper_and_tonic.md", "fn ship", "examples/grpc/tests/guide/in_handler.rs"),
    ("guide/jobs.md", "croner = ", "Cargo.toml"),
    ("guide/jobs.md", "jiff = ", "Cargo.toml"),
    ("reference/deployment.md", "max_fails", "tests/servers/guide/health_checks.rs"),
    ("reference/deployment.md", "proxy_next_upstream", "tests/servers/guide/health_checks.rs"),
    ("guide/layers.md", "post(deposit)", "tests/recipes/transactions.rs"),
    ("guide/metrics.md", "route_service(\"/metrics\", install()", "examples/metrics/src/first_metrics.rs"),
    ("guide/metrics.md", "use axum_prometheus", "examples/metrics/src/beside_axum_prometheus.rs"),
    ("guide/migrating.md", "post(ship)", "tests/servers/guide/changing_keys.rs"),
    ("guide/layers.md", "post(upload)", "tests/servers/guide/recipes/stalled_upload.rs"),
    ("src/jobs/run_once.rs", "fn invoice_once", "guide/jobs.md"),
];

/// Like [`COPIES`], for a test that runs only the marked paragraph of a recipe, around other work.
const EXCERPTS: &[(&str, &str, &str)] = &[
    ("guide/jobs.md", "fn start_relay", "tests/servers/guide/recipes/consumer.rs"),
    ("guide/jobs.md", "fn start_relay", "tests/servers/guide/recipes/kept_lock.rs"),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Whitespace does not count.
fn contains(source: &str, code: &str) -> bool {
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let source = read(source);
    // The tests build fewer features of a dependency than a user does.
    let sources = [&*source, &source.replace("default-features = false, ", "")].map(compact);
    sources.iter().any(|source| source.contains(&compact(code)))
}

#[test]
fn each_recipe_matches_the_file_that_runs_it() {
    for (page, marker, source) in COPIES {
        for part in recipe(&root().join(page), marker) {
            assert!(contains(source, &part), "{source} lacks this code of {page}:\n{part}");
        }
    }
}

#[test]
fn each_excerpt_of_a_recipe_matches_the_file_that_runs_it() {
    for (page, marker, source) in EXCERPTS {
        let parts = recipe(&root().join(page), marker);
        let excerpt = parts.iter().flat_map(|part| part.split("\n\n")).find(|part| part.contains(marker));
        assert!(contains(source, excerpt.unwrap()), "{source} lacks code of {page}");
    }
}

/// GitHub shows the lines that rustdoc hides, and they do not compile.
#[test]
fn guide_code_blocks_have_no_hidden_doctest_lines() {
    for file in ["guide", "reference"].iter().flat_map(|folder| fs::read_dir(root().join(folder)).unwrap()) {
        let text = markdown(&file.unwrap().path());
        let rust = code_of(&text).into_iter().filter(|(language, _)| language.starts_with("rust"));
        let lines = rust.flat_map(|(_, block)| block.lines());
        let hidden: Vec<_> = lines.filter(|line| line.trim().starts_with("# ")).collect();
        assert!(hidden.is_empty(), "{hidden:#?}");
    }
}
