//! [`Untyped`], and the types of the values in a key.

use std::any::type_name;
use std::fmt::Display;
use std::str::FromStr;

/// A [`RouteKey`](crate::RouteKey), [`PathKey`](crate::PathKey) or [`HeaderKey`](crate::HeaderKey)
/// that is not an extractor yet. Call `typed` with the type that the handler parses.
///
/// Only that type tells which spellings name one resource: `42` and `042` are the same `u64`, but
/// two different `String`s.
#[derive(Clone, Debug)]
#[must_use]
pub struct Untyped<K>(pub(super) K);

/// No type implements this trait. As a bound, it replaces the compiler's "no method named `key`".
#[diagnostic::on_unimplemented(
    message = "this `PathKey` needs the handler's type, or `42` and `042` get two locks",
    label = "called before `typed`",
    note = "write `PathKey::new(\"/{{shop}}/{{sku}}\", \"stock:{{shop}}:{{sku}}\")?.typed::<u64>(\"shop\")?.typed::<String>(\"sku\")?`, with one call for each parameter"
)]
#[allow(unreachable_pub, reason = "a public method has this bound")]
pub trait HasType {}

/// How a value from a request is written into a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum ValueType {
    /// Unchanged. Parsing a `String` would only copy the value twice.
    Text,
    /// Parsed and formatted, so that `042` becomes `42`. The function returns
    /// `None` if the value cannot be parsed.
    Parsed(fn(&str) -> Option<String>),
}

impl ValueType {
    pub(super) fn of<T: FromStr + Display>() -> Self {
        // `TypeId` would need `T: 'static`.
        if type_name::<T>() == type_name::<String>() {
            return Self::Text;
        }
        Self::Parsed(|value| Some(value.parse::<T>().ok()?.to_string()))
    }
}
