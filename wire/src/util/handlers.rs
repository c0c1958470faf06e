//! The macro with which the session and the store divide their state among *handlers*: short-lived structs that borrow
//! only the fields of the root that they read or change.

/// Declares each handler, and gives the root and each of the handler's `callers` a method that creates it.
///
/// The calling module must define the macro `part!`, which maps the name of a field of the root to its type.
#[macro_export]
macro_rules! handlers {
    ($root:ident; $(#[$doc:meta] $method:ident() -> $handler:ident $parts:tt callers [$($caller:ident),*])*) => {
        /// The position of each handler in the table.
        enum Rank { $($handler),* }
        $(
            $crate::handlers!(@struct #[$doc] $handler $parts);
            $crate::handlers!(@method $root, $method $handler $parts);
            $(
                $crate::handlers!(@method $caller<'_>, $method $handler $parts);
                const _: () = assert!(Rank::$caller as u8 > Rank::$handler as u8, "a caller must follow its callee");
            )*
        )*
    };
    (@struct #[$doc:meta] $handler:ident { reads $($read:ident),*; changes $($changed:ident),*; }) => {
        #[$doc]
        pub(super) struct $handler<'a> {
            $(pub(super) $read: &'a part!($read),)*
            $(pub(super) $changed: &'a mut part!($changed),)*
        }
    };
    (@method $caller:ty, $method:ident $handler:ident { reads $($read:ident),*; changes $($changed:ident),*; }) => {
        impl $caller {
            #[inline]
            pub(super) fn $method(&mut self) -> $handler<'_> {
                $handler { $($read: &self.$read,)* $($changed: &mut self.$changed,)* }
            }
        }
    };
}
