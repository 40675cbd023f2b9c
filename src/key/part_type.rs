//! Refuses the types whose text would give a wrong key as a part of [`lock_key!`](crate::lock_key).

use std::any::type_name;
use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

use super::LockKey;

/// A bound that every type fulfils, except [`LockKey`] and pointers to it.
///
/// Rust has no negative bounds, so this one uses type inference. `Zero` is the type of a literal `0`.
/// For most types, only one implementation applies, and the compiler infers `u8`. For a key, two
/// apply, so the literal gets its default type `i32`, for which there is no implementation.
///
/// Choosing a method by the part's type would be simpler, but would refuse a part whose type is
/// inferred later, as in `|id| lock_key!("order", id)`.
#[diagnostic::on_unimplemented(
    message = "a `LockKey` cannot be a part of `lock_key!`, because its colons would be escaped",
    label = "has a part of type `{Self}`",
    note = "list the key's parts instead: write `lock_key!(\"tenant\", tenant, \"order\", id)`. This changes the stored key, so running instances would not exclude the new ones",
    note = "for a digest, write `lock_key!(\"session\", LockKey::hashed(secret)?.to_string())`. With any key as a part, `to_string` keeps the stored key",
    note = "if the part is no key but a calculation, give its number a type, as in `block + 1_u32`"
)]
#[allow(unreachable_pub, reason = "a public method has this bound")]
pub trait NotAKey<Zero> {}

#[diagnostic::do_not_recommend]
impl<T: ?Sized> NotAKey<u8> for T {}
#[diagnostic::do_not_recommend]
impl NotAKey<u16> for LockKey {}

macro_rules! pointers_to_a_key {
    ($($pointer:ty),*) => {$(
        #[diagnostic::do_not_recommend]
        impl<T: NotAKey<u16> + Clone> NotAKey<u16> for $pointer {}
    )*};
}

pointers_to_a_key!(&T, &mut T, Box<T>, Rc<T>, Arc<T>, Cow<'_, T>);

const KEY_PART: &str = "a part of lock_key! is a LockKey, whose colons would be escaped: list its parts \
    instead, as in lock_key!(\"tenant\", tenant, \"order\", id). This changes the stored key, whereas the \
    part's to_string() keeps it";

const JSON_PART: &str = "a part of lock_key! is a serde_json::Value, whose quotes would become a part of the \
    key: convert the value to the route's type, as in lock_key!(\"order\", value.as_str().ok_or(KeyError::Missing)?)";

/// Formats a part, or returns the rule that its type breaks.
///
/// This check reads the type's name, because a bound cannot refuse a type inside a generic function,
/// and would need a dependency on serde_json. Rust does not promise the text of that name, so
/// `tests/memory/key.rs` fails if the text changes.
#[inline]
pub(super) fn text_of<T: ToString + ?Sized>(part: &T) -> Result<String, &'static str> {
    let (text, name) = (part.to_string(), type_name::<T>().trim_end_matches('>'));
    if name.ends_with(type_name::<LockKey>()) && has_only_standard_wrappers(name) {
        return Err(KEY_PART);
    }
    let names_json =
        name.ends_with("serde_json::value::Value") || name.ends_with("serde_json::raw::RawValue");
    // A type of another crate can be a pointer, such as tokio's `MutexGuard<Value>`, or an id with its
    // own text, such as `Id<Value>`. Only the quotes of a JSON string tell them apart.
    if !(names_json && (has_only_standard_wrappers(name) || text.starts_with('"'))) {
        return Ok(text);
    }
    match text.as_str() {
        "null" => Ok(String::new()), // a client has left out the field, so the key is missing
        number if number.parse::<i128>().is_ok() => Ok(text),
        _ => Err(JSON_PART),
    }
}

/// Whether all generic types in `name` are from the standard library, as in `&Arc<Box<T>>`. Such types
/// display the value that they contain.
fn has_only_standard_wrappers(name: &str) -> bool {
    let mut wrappers = name.rsplit('<').skip(1).filter_map(|wrapper| wrapper.rsplit([' ', '&']).next());
    wrappers.all(|path| matches!(path.split("::").next(), Some("core" | "alloc" | "std")))
}
