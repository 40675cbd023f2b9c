//! The programs of the examples.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The program of an example, from the build of the running test.
///
/// # Panics
///
/// If the program is missing or older than its sources. `cargo test --test NAME` builds no example.
pub fn example(name: &str) -> PathBuf {
    // Each example is checked once, so that an edit during a run does not fail the later tests.
    static CURRENT: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let program = build_folder().join("examples").join(name);
    let mut current = CURRENT.lock();
    if !current.contains(&program) {
        if let Err(reason) = check_is_current(&program) {
            panic!("{reason}: run `cargo build --examples`");
        }
        current.insert(program.clone());
    }
    program
}

/// Compares a program with its sources, which Cargo lists in the file `PROGRAM.d`. That list
/// includes the sources of the library.
pub fn check_is_current(program: &Path) -> Result<(), String> {
    let unreadable = |path: &Path, error| format!("cannot read {} ({error})", path.display());
    let modified = |path: &Path| {
        fs::metadata(path).and_then(|file| file.modified()).map_err(|error| unreadable(path, error))
    };
    let built = modified(program)?;
    let list = program.with_extension("d");
    let rule = fs::read_to_string(&list).map_err(|error| unreadable(&list, error))?;
    // The format is `PROGRAM: SOURCE SOURCE`, with a backslash before each space in a path.
    for source in rule.replace("\\ ", "\0").split_whitespace().skip(1) {
        let source = source.replace('\0', " ");
        if modified(Path::new(&source))? > built {
            return Err(format!("{} is older than {source}", program.display()));
        }
    }
    Ok(())
}

/// The folder `target/<profile>` of the running test program.
pub(crate) fn build_folder() -> PathBuf {
    let test = std::env::current_exe().expect("the path of the test program");
    test.ancestors().nth(5).expect("target/<profile>/build/<package>/<hash>/out/<test>").to_owned()
}
