//! Fuzzes the values that any program may store in a lock's key. The logged text must contain no
//! control characters and no complete token.

#![no_main]

use libfuzzer_sys::fuzz_target;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::{Holder, OwnerLabel};

fuzz_target!(|value: &[u8]| {
    let holder = Holder::from_value(value, None);
    let shown = holder.to_string();
    assert!(!shown.contains(char::is_control), "{shown}");
    match holder.token() {
        Some(token) => {
            let text = token.as_str();
            assert_eq!(text.as_bytes(), value);
            // Another program's text is quoted, and its second half is not shown.
            if let Some((end, _)) = text.char_indices().nth(text.chars().count() / 2)
                && shown.starts_with('"')
            {
                let other = text[..end].to_owned() + &" ".repeat(text[end..].chars().count());
                let other = Holder::from_value(other.as_bytes(), None);
                assert_eq!(shown, other.to_string());
            }
        }
        None => assert!(value.is_empty() || value.len() > 128 || str::from_utf8(value).is_err()),
    }

    let Some(label) = OwnerLabel::from_untrusted(value) else { return };
    let ours = OwnerToken::labelled(&label);
    let holder = Holder::from_value(ours.as_str().as_bytes(), None);
    assert_eq!(holder.label(), Some(label.as_str()));
    assert_eq!(holder.to_string(), format!("{}… {label}", &ours.as_str()[..8]));
});
