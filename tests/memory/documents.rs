//! The recipes in the documentation are the code that the tests and the examples run.

use std::fs;
use std::path::Path;

/// A page, a marker that identifies one piece of code on it, and the file that runs that code.
#[rustfmt::skip]
const COPIES: &[(&str, &str, &str)] = &[
    ("README.md", "async fn main", "examples/basic.rs"),
    ("README.md", "with_lock(", "tests/servers/guide/readme.rs"),
    ("guide/hyper_and_tonic.md", "let uploads", "tests/servers/guide/recipes/hyper_upload.rs"),
    ("guide/hyper_and_tonic.md", "fn upload", "tests/servers/guide/recipes/hyper_upload.rs"),
    ("guide/hyper_and_tonic.md", "from_boxed", "tests/servers/guide/recipes/hyper_upload.rs"),
    ("guide/hyper_and_tonic.md", "fn router", "examples/grpc/tests/guide/key_from_message.rs"),
    ("reference/compatibility.md", "fn to_status", "examples/grpc/tests/guide/in_handler.rs"),
    ("guide/hyper_and_tonic.md", "io::Error::other", "tests/servers/guide/recipes/hyper_upload.rs"),
    ("guide/hyper_and_tonic.md", "Server::add_service", "tests/servers/guide/recipes/wrapped_body.rs"),
    ("guide/hyper_and_tonic.md", "fn book_all", "examples/grpc/src/batch.rs"),
    ("guide/hyper_and_tonic.md", "fn ship", "examples/grpc/tests/guide/in_handler.rs"),
    ("guide/hyper_and_tonic.md", "// before the lock", "examples/grpc/tests/guide/in_handler.rs"),
    ("guide/jobs.md", "fn run_worker", "tests/recipes/worker.rs"),
    ("guide/layers.md", "fn until_shutdown", "tests/recipes/grpc_streams.rs"),
    ("guide/jobs.md", "enum AppError", "tests/servers/guide/recipes/handler.rs"),
    ("guide/jobs.md", "fn export(", "tests/servers/guide/recipes/export.rs"),
    ("guide/jobs.md", "fn start_bills", "tests/servers/guide/recipes/nightly.rs"),
    ("guide/jobs.md", "fn invoice_once", "tests/servers/guide/recipes/run_once.rs"),
    ("guide/jobs.md", "fn migrate_in_turn", "tests/servers/guide/recipes/migration.rs"),
    ("guide/jobs.md", "croner = ", "Cargo.toml"),
    ("guide/jobs.md", "jiff = ", "Cargo.toml"),
    ("guide/jobs.md", "fn three_in_berlin", "tests/servers/guide/schedule.rs"),
    ("guide/jobs.md", "fn start_relay", "tests/servers/guide/recipes/leader.rs"),
    ("guide/jobs.md", "fn prices", "tests/servers/guide/recipes/cache.rs"),
    ("guide/jobs.md", "archive_order(42)", "tests/servers/guide/recipes/archive.rs"),
    ("guide/keys.md", "/orders/{id}/ship", "tests/memory/http/key_fn/guide.rs"),
    ("guide/keys.md", "fn spend", "tests/memory/http/key_fn/guide.rs"),
    ("guide/keys.md", "fn refund", "tests/memory/http/key_fn/guide.rs"),
    ("guide/keys.md", "fn order_of", "tests/memory/http/key_fn/guide.rs"),
    ("guide/keys.md", "fn transfer", "tests/memory/http/key_fn/guide.rs"),
    ("guide/keys.md", "as_str()", "tests/memory/http/key_fn/guide.rs"),
    ("guide/layers.md", "fn protect", "tests/servers/guide/recipes/stack.rs"),
    ("guide/layers.md", "own_order", "tests/servers/guide/recipes/authorization.rs"),
    ("guide/layers.md", "own_order", "tests/servers/guide/recipes/key_function.rs"),
    ("reference/deployment.md", "max_fails", "tests/servers/guide/health_checks.rs"),
    ("reference/deployment.md", "proxy_next_upstream", "tests/servers/guide/health_checks.rs"),
    ("guide/layers.md", "post(deposit)", "tests/recipes/transactions.rs"),
    ("guide/metrics.md", "route_service(\"/metrics\", install()", "examples/metrics/src/first_metrics.rs"),
    ("guide/metrics.md", "use axum_prometheus", "examples/metrics/src/beside_axum_prometheus.rs"),
    ("guide/migrating.md", "post(ship)", "tests/servers/guide/changing_keys.rs"),
    ("guide/recipes.md", "fn payments", "tests/servers/guide/recipes/payment.rs"),
    ("guide/recipes.md", "fn send_code", "tests/servers/guide/recipes/cooldown.rs"),
    ("guide/recipes.md", "fn three_per_tenant", "tests/servers/guide/recipes/semaphore.rs"),
    ("guide/redis.md", "bb8::Pool", "tests/servers/guide/recipes/pool.rs"),
    ("reference/troubleshooting.md", "InspectService", "tests/servers/guide/recipes/debug_locks.rs"),
    ("guide/layers.md", "fn upload", "tests/servers/guide/recipes/partial_upload.rs"),
    ("guide/layers.md", "post(upload)", "tests/servers/guide/recipes/stalled_upload.rs"),
    ("src/http/extractor/header.rs", "x-customer", "tests/servers/guide/recipes/extractors.rs"),
    ("src/http/extractor/header.rs", "x-tenant", "tests/servers/guide/recipes/extractors.rs"),
    ("src/http/extractor/mod.rs", "per_page", "tests/servers/guide/recipes/extractors.rs"),
    ("src/http/key_fn/keys.rs", "fn note_key", "tests/memory/http/key_fn/guide.rs"),
    ("src/http/layer/from_body_fn.rs", "fn file_locks", "tests/servers/guide/recipes/file_server.rs"),
    ("src/http/layer/from_body_fn.rs", "fn route", "tests/servers/guide/recipes/file_server.rs"),
    ("src/http/layer/from_fn.rs", "AuthSession<", "tests/recipes/sessions.rs"),
    ("src/http/rejection/mod.rs", "fn refuse", "tests/recipes/actix.rs"),
    ("src/http/rejection/mod.rs", "shutdown_signal", "tests/recipes/actix.rs"),
    ("src/jobs/run_once.rs", "fn invoice_once", "tests/servers/guide/recipes/run_once.rs"),
    ("src/jobs/scheduled/mod.rs", "fn update_reports", "tests/servers/guide/recipes/tenants.rs"),
    ("src/jobs/single_flight.rs", "fn for_token", "tests/servers/guide/jobs.rs"),
    ("src/jobs/single_flight.rs", "const FILL_LIMIT", "tests/servers/guide/recipes/single_flight.rs"),
    ("src/key/job.rs", "fn bill_by_hand", "tests/servers/guide/recipes/manual_runs.rs"),
    ("src/key/places.rs", "fn import_as_job", "tests/servers/guide/recipes/import.rs"),
    ("guide/layers.md", "fn chat", "tests/servers/guide/recipes/stream.rs"),
    ("src/lock/locker/with_lock.rs", "fn import(", "tests/servers/guide/recipes/stream.rs"),
    ("src/lock/locker/drain.rs", "fn wait_for_a_scrape", "tests/servers/guide/recipes/last_scrape.rs"),
    ("src/lock/locker/serve.rs", "fn serve", "tests/servers/guide/schedule.rs"),
    ("src/lock/locker/serve.rs", "fn serve", "tests/servers/lock/locker/shutdown/whole_process.rs"),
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

/// The Markdown of a page. In a Rust file, that is its doc comments.
fn markdown(page: &str) -> String {
    let text = read(page);
    if page.ends_with(".md") {
        return text;
    }
    let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix("///"));
    comments.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// The language and the text of each block of code, each line of TOML, and each span of inline code.
fn code_of(page: &str) -> Vec<(&str, &str)> {
    let mut code = Vec::new();
    for (index, part) in page.split("```").enumerate() {
        let is_prose = index % 2 == 0;
        if is_prose {
            code.extend(part.split('`').skip(1).step_by(2).map(|span| ("inline", span)));
            continue;
        }
        match part.split_once('\n').unwrap() {
            ("toml", block) => code.extend(block.lines().map(|line| ("toml", line))),
            block => code.push(block),
        }
    }
    code
}

/// Returns a part of the code that `source` lacks. Whitespace does not count, and neither do the
/// lines that rustdoc hides, or the stubs after `// Your code`.
fn missing_part(language: &str, code: &str, source: &str) -> Option<String> {
    let recipe = code.split("// Your code").next().unwrap();
    let shown = recipe.lines().filter(|line| !line.starts_with("# "));
    let (imports, body): (Vec<_>, Vec<_>) = shown.partition(|line| line.starts_with("use "));
    let body = body.join("\n");
    let mut parts = vec![body.as_str()];
    // No doctest compiles a block in `rs`, so its imports are compared too.
    if language == "rs" {
        parts.extend(imports);
    }
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let source = source.replace("pub(super) ", ""); // other tests use some recipes too
    // The tests build fewer features of a dependency than a user does.
    let sources = [&*source, &source.replace("default-features = false, ", "")].map(compact);
    let is_in_source = |part: &str| sources.iter().any(|source| source.contains(&compact(part)));
    parts.into_iter().find(|part| !is_in_source(part)).map(str::to_owned)
}

#[test]
fn each_recipe_matches_the_file_that_runs_it() {
    let mut mistakes = Vec::new();
    for (page, marker, source) in COPIES {
        let text = markdown(page);
        let marked: Vec<_> = code_of(&text).into_iter().filter(|(_, code)| code.contains(marker)).collect();
        let [(language, code)] = marked[..] else {
            mistakes.push(format!("{page} has `{marker}` in {} pieces of code, not in one", marked.len()));
            continue;
        };
        if let Some(part) = missing_part(language, code, &read(source)) {
            mistakes.push(format!("{source} lacks this code of {page}:\n{part}"));
        }
    }
    assert!(mistakes.is_empty(), "{}", mistakes.join("\n\n"));
}

#[test]
fn each_excerpt_of_a_recipe_matches_the_file_that_runs_it() {
    for (page, marker, source) in EXCERPTS {
        let text = markdown(page);
        let paragraphs = code_of(&text).into_iter().flat_map(|(_, code)| code.split("\n\n"));
        let marked: Vec<_> = paragraphs.filter(|paragraph| paragraph.contains(marker)).collect();
        assert_eq!(marked.len(), 1, "paragraphs of code in {page} with `{marker}`");
        assert_eq!(missing_part("rust", marked[0], &read(source)), None, "{source} lacks code of {page}");
    }
}

/// GitHub shows the lines that rustdoc hides, and they do not compile.
#[test]
fn guide_code_blocks_have_no_hidden_doctest_lines() {
    for file in ["guide", "reference"].iter().flat_map(|folder| fs::read_dir(root().join(folder)).unwrap()) {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let rust = code_of(&text).into_iter().filter(|(language, _)| language.starts_with("rust"));
        let lines = rust.flat_map(|(_, block)| block.lines());
        let hidden: Vec<_> = lines.filter(|line| line.trim().starts_with("# ")).collect();
        assert!(hidden.is_empty(), "{hidden:#?}");
    }
}
