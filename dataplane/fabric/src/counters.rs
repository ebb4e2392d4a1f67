//! The [`counters!`] macro, which defines a struct of named counters. One thread updates them, and other
//! threads read copies.

macro_rules! counters {
    ($(#[$about:meta])* $counters:ident { $(..$inner:ident: $of:ty,)? $($(#[$doc:meta])* $name:ident,)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct $counters {
            $(
                /// The counters that this struct extends.
                pub $inner: $of,
            )?
            $($(#[$doc])* pub $name: u64,)*
        }

        impl std::ops::AddAssign for $counters {
            fn add_assign(&mut self, other: Self) {
                $(self.$inner += other.$inner;)?
                $(self.$name += other.$name;)*
            }
        }

        impl $counters {
            /// Returns the name and value of each counter, except those of the embedded struct.
            pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name)),*].into_iter()
            }
        }
    };
}

pub(crate) use counters;
