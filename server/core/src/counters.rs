//! The declaration of a set of named event counters.

/// Declares a struct with one `u64` for each counter, and a method that lists the counters by name.
#[macro_export]
macro_rules! counters {
    (#[$about:meta] $set:ident: $($(#[$doc:meta])* $name:ident,)*) => {
        #[$about]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $set {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl $set {
            /// Iterates over all counters as (field name, value).
            pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}
