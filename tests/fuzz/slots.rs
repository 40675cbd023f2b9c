//! Fuzzes the names of a lock's additional keys. Each must be in the same cluster slot as the
//! lock's key, and different keys must give different names.

#![no_main]

use std::collections::HashSet;

use libfuzzer_sys::fuzz_target;

#[path = "../../src/key/slot.rs"]
mod slot;

fuzz_target!(|input: (&[u8], Vec<&[u8]>)| {
    let (prefix, keys) = input;
    let keys = keys.into_iter().filter(|key| !key.is_empty()).take(3);
    let keys: HashSet<Vec<u8>> = keys.map(|key| [prefix, key].concat()).collect();
    for head in [[prefix, b"place:2:"].concat(), b"fence:".to_vec()] {
        let mut names = HashSet::new();
        for key in &keys {
            let name = slot::companion_key(&head, key);
            assert!(name.starts_with(&head) && slot::slot(&name) == slot::slot(key));
            assert!(names.insert(name), "{}", key.escape_ascii());
        }
    }
});
