use std::path::Path;
use std::process::Command;

/// Cargo refuses to build if a package, test or benchmark that a manifest names is missing.
#[test]
fn demo_dockerfile_copies_all_files_that_cargo_needs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let context = std::env::temp_dir().join(format!("tower-redis-lock-{}", uuid::Uuid::new_v4()));
    std::fs::create_dir(&context).unwrap();
    let dockerfile = include_str!("../../../examples/observability/Dockerfile");
    for copy in dockerfile.lines().filter_map(|line| line.strip_prefix("COPY ")) {
        if !copy.starts_with("--from") {
            let (sources, target) = copy.rsplit_once(' ').unwrap();
            let sources = sources.split(' ').map(|source| root.join(source));
            let target = context.join(target);
            std::fs::create_dir_all(target.parent().unwrap()).unwrap();
            let copied = Command::new("cp").arg("-r").args(sources).arg(target).status();
            assert!(copied.unwrap().success());
        }
    }
    assert!(context.join("Cargo.lock").exists());
    // The plan of the build, which stable versions of Cargo print only with this variable.
    let mut build = Command::new(env!("CARGO"));
    build.args(["build", "--offline", "--locked", "--example", "orders"]);
    build.args(["-Zunstable-options", "--unit-graph"]).env("RUSTC_BOOTSTRAP", "1");
    let output = build.current_dir(&context).output().unwrap();
    std::fs::remove_dir_all(&context).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Services share the block that builds `orders`, so a tag in it would be built twice concurrently.
#[test]
fn demo_compose_services_share_a_build_section_but_no_image_tag() {
    let compose = include_str!("../../../examples/observability/compose.yml");
    let (shared, _services) = compose.split_once("\nservices:").unwrap();
    assert!(shared.contains("\n  build:") && !shared.contains("\n  image:"), "{shared}");
}
