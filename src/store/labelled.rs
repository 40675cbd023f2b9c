//! Enums used as metric labels and log fields.

/// Defines an enum with an `ALL` constant listing its variants and an `as_str` method returning
/// each variant's label.
macro_rules! labelled {
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal),+ $(,)? }
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        $visibility enum $name { $($(#[$doc])* $variant),+ }

        impl $name {
            /// All values.
            $visibility const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The text in metrics and logs.
            $visibility const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

pub(crate) use labelled;
