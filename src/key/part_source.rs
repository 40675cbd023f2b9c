//! Reads the source text of a part of [`lock_key!`](crate::lock_key), at compile time.
//!
//! A pattern of `macro_rules!` cannot look into a string, or into an expression that another macro
//! has passed on. These functions therefore get the result of `stringify!`.

/// Whether the part is a string literal that looks like a whole key, or like a format string.
pub(super) const fn is_literal_with_colon_or_brace(source: &[u8]) -> bool {
    let ([b'"', text @ .., b'"'] | [b'r', b'"' | b'#', text @ .., b'"' | b'#']) = source else {
        return false;
    };
    let mut unread = text;
    while let [byte, rest @ ..] = unread {
        if matches!(byte, b':' | b'{') {
            return true;
        }
        unread = rest;
    }
    false
}

/// Whether the part begins with a `format!` whose string has a colon outside of its placeholders.
pub(super) const fn is_format_with_colon(source: &[u8]) -> bool {
    let Some(arguments) = arguments_of_format(source) else { return false };
    let mut unread = text_of_first_literal(arguments);
    let mut is_in_placeholder = false;
    loop {
        unread = match unread {
            [] => return false,
            [b':', ..] if !is_in_placeholder => return true,
            [b'{', b'{', rest @ ..] if !is_in_placeholder => rest,
            [brace @ (b'{' | b'}'), rest @ ..] => {
                is_in_placeholder = *brace == b'{';
                rest
            }
            [_, rest @ ..] => rest,
        };
    }
}

/// Returns what follows the opening bracket, if `source` begins with `format!` or `format_args!`. The
/// macro may be borrowed, in brackets, or named by a path. A `format!` in the arguments of a function
/// does not count, because the function can return any text.
const fn arguments_of_format(mut source: &[u8]) -> Option<&[u8]> {
    loop {
        while let [b'&' | b'*' | b'(' | b'{' | b':' | b' ' | b'\n', rest @ ..] = source {
            source = rest;
        }
        let mut length = 0;
        while length < source.len() && (source[length].is_ascii_alphanumeric() || source[length] == b'_') {
            length += 1;
        }
        let (name, rest) = source.split_at(length);
        match (name, rest.trim_ascii_start()) {
            (b"format" | b"format_args", [b'!', rest @ ..]) => {
                let [b'(' | b'[' | b'{', arguments @ ..] = rest.trim_ascii_start() else { return None };
                return Some(arguments.trim_ascii_start());
            }
            (_, [b':', b':', rest @ ..]) => source = rest,
            _ => return None,
        }
    }
}

/// Returns the text between the quotes of the string literal that `source` begins with, or no text.
const fn text_of_first_literal(source: &[u8]) -> &[u8] {
    let is_raw = matches!(source, [b'r', ..]);
    let (mut unread, mut hashes) = (source.split_at(is_raw as usize).1, 0);
    while let [b'#', rest @ ..] = unread {
        (unread, hashes) = (rest, hashes + 1);
    }
    let [b'"', text @ ..] = unread else { return b"" };
    unread = text;
    loop {
        unread = match unread {
            [] => return text,
            [b'\\', _, rest @ ..] if !is_raw => rest,
            [b'"', rest @ ..] if starts_with_hashes(rest, hashes) => {
                return text.split_at(text.len() - unread.len()).0;
            }
            [_, rest @ ..] => rest,
        };
    }
}

const fn starts_with_hashes(text: &[u8], count: usize) -> bool {
    match text {
        [b'#', rest @ ..] if count > 0 => starts_with_hashes(rest, count - 1),
        _ => count == 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    macro_rules! sources {
        ($($part:expr),* $(,)?) => { [$(stringify!($part)),*] };
    }

    #[test]
    fn format_is_refused_only_for_a_colon_in_its_own_text() {
        let refused = sources![
            format!("order:{id}"),
            format!("{}:{}", a, b),
            format!("{id:04}:"),
            format!("{{a:b}}"),
            format!("{{{id}}}:"),
            format!("\":{id}"),
            format!(r"\:{id}"),
            format!(r##"a"#:{id}"##),
            format!["a:{id}"],
            format_args!("a:{id}"),
            &::std::format!("a:{id}"),
            (&*format!("a:{id}")),
            { format!("a:{id}") },
            format!("a:{id}").to_lowercase(),
        ];
        // A procedural macro, such as `tokio::main`, can change the spaces.
        for source in refused.into_iter().chain([":: std :: format !\n(\n\"a:{id}\")"]) {
            assert!(is_format_with_colon(source.as_bytes()), "{source}");
        }
        for source in sources![
            format!("{id:04}"),
            format!("{:>width$}-{id::<5}", a),
            format!("{{{id:x}}}"),
            format!("{}", time.format("%H:%M")),
            format!("{id}\\", id = a::b()),
            format!(r"{id}\", id = a::b()),
            format!(r#"{}"#, "a:b"),
            format!(concat!("a", "{}"), a::b()),
            time.format("%H:%M"),
            clock::format("%H:%M"),
            digest(format!("a:{id}")),
            id.replace(":", "-"),
            format != "a:b",
            format,
        ] {
            assert!(!is_format_with_colon(source.as_bytes()), "{source}");
        }
    }
}
