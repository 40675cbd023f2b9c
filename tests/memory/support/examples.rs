use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use test_support::examples::check_is_current;

#[test]
fn example_binary_counts_as_up_to_date_only_if_it_is_newer_than_all_its_sources() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("example {}", uuid::Uuid::new_v4()));
    fs::create_dir_all(&folder).unwrap();
    let [program, first, last] = ["orders", "main.rs", "lib.rs"].map(|name| folder.join(name));
    let write_at = |path: &Path, seconds: u64| {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        File::create(path).unwrap().set_modified(time).unwrap();
    };
    let escaped = |path: &Path| path.to_str().unwrap().replace(' ', "\\ ");
    let rule = format!("{}: {} {}\n", escaped(&program), escaped(&first), escaped(&last));
    fs::write(folder.join("orders.d"), rule).unwrap();
    write_at(&first, 1000);
    write_at(&last, 1000);
    assert!(check_is_current(&program).unwrap_err().starts_with("cannot read"));

    write_at(&program, 2000);
    assert_eq!(check_is_current(&program), Ok(()));

    write_at(&last, 3000);
    let expected = format!("{} is older than {}", program.display(), last.display());
    assert_eq!(check_is_current(&program), Err(expected));
    fs::remove_dir_all(folder).unwrap();
}
