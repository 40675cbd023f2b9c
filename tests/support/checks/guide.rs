//! Compares the code of a test with that of the guide.

/// Asserts that `source` contains the block of `page` that has `needle`, except for its imports.
pub fn check_is_pasted(page: &str, needle: &str, source: &str) {
    let mut blocks = page.split("```rust\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let block = blocks.find(|block| block.contains(needle)).unwrap();
    let code = block.lines().filter(|line| !line.starts_with("use "));
    let code: String = code.flat_map(str::split_whitespace).collect();
    assert!(source.split_whitespace().collect::<String>().contains(&code), "{block}");
}
