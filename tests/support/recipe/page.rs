//! Finds code in Markdown and in doc comments. `tests/memory/documents.rs` uses this file too.

use std::fs;
use std::path::Path;

/// The Markdown of a page. In a Rust file, that is its doc comments.
pub(crate) fn markdown(page: &Path) -> String {
    let text = fs::read_to_string(page).unwrap_or_else(|error| panic!("{}: {error}", page.display()));
    if page.extension() == Some("md".as_ref()) {
        return text;
    }
    let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix("///"));
    comments.map(|line| line.trim_prefix(' ')).collect::<Vec<_>>().join("\n")
}

/// The language and the text of each block of code, each line of TOML, and each span of inline code.
pub(crate) fn code_of(page: &str) -> Vec<(&str, &str)> {
    let mut code = Vec::new();
    for (index, part) in page.split("```").enumerate() {
        let is_prose = index % 2 == 0;
        if is_prose {
            code.extend(part.split('`').skip(1).step_by(2).map(|span| ("inline", span)));
            continue;
        }
        match part.split_once('\n').unwrap_or_default() {
            ("toml", block) => code.extend(block.lines().map(|line| ("toml", line))),
            block => code.push(block),
        }
    }
    code
}

/// Returns the imports that no doctest checks, and then the body, of the page's only piece of code with this
/// marker. Omits the lines that rustdoc hides, and the stubs after `// Your code`.
pub(crate) fn recipe(page: &Path, marker: &str) -> Vec<String> {
    let text = markdown(page);
    let marked: Vec<_> = code_of(&text).into_iter().filter(|(_, code)| code.contains(marker)).collect();
    let [(language, code)] = marked[..] else {
        panic!("{} has `{marker}` in {} pieces of code, not in one", page.display(), marked.len());
    };
    let recipe = code.lines().take_while(|line| !line.starts_with("// Your code"));
    let shown = recipe.filter(|line| !line.starts_with("# ")).map(str::to_owned);
    let (mut parts, body): (Vec<_>, Vec<_>) = shown.partition(|line| line.starts_with("use "));
    if language != "rs" {
        parts.clear();
    }
    parts.push(body.join("\n"));
    parts
}
