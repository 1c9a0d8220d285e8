//! The messages in the shapes that the Rust client has released, which never change.
//!
//! Every function that the client exports names these types, and not those of [`crate::v1`], which grow. A message that
//! has not grown is the same type in both modules. For any other, `cargo xtask proto` generates a frozen copy, and
//! `From` in both directions. A conversion has the same result as encoding one shape and decoding the other.

macro_rules! convert_message {
    ($($path:ident)::+ $fields:tt) => {
        convert_message!(@ $($path)::+, crate::v1::$($path)::+, $fields);
        convert_message!(@ crate::v1::$($path)::+, $($path)::+, $fields);
    };
    (@ $from:ty, $to:ty, { $($field:ident $(: $convert:ident)?),* }) => {
        impl From<$from> for $to {
            #[inline]
            fn from(message: $from) -> Self {
                Self { $($field: $(super::$convert)?(message.$field),)* ..Self::default() }
            }
        }

        impl From<Box<$from>> for Box<$to> {
            #[inline]
            fn from(message: Box<$from>) -> Self {
                Box::new((*message).into())
            }
        }
    };
}

macro_rules! convert_oneof {
    ($module:ident::$name:ident { $($variant:ident),* }) => {
        impl From<$module::$name> for crate::v1::$module::$name {
            #[inline]
            fn from(oneof: $module::$name) -> Self {
                match oneof {
                    $($module::$name::$variant(value) => Self::$variant(value.into()),)*
                }
            }
        }

        impl TryFrom<crate::v1::$module::$name> for $module::$name {
            /// The variant is newer than the released shape.
            type Error = ();

            #[inline]
            fn try_from(oneof: crate::v1::$module::$name) -> Result<Self, ()> {
                match oneof {
                    $(crate::v1::$module::$name::$variant(value) => Ok($module::$name::$variant(value.into())),)*
                    #[allow(unreachable_patterns, reason = "the oneof itself may not have grown")]
                    _ => Err(()),
                }
            }
        }
    };
}

macro_rules! frame_message {
    ($name:ident) => {
        impl crate::frame::FrameMessage for $name {
            const KIND: crate::frame::FrameKind = crate::frame::FrameKind::$name;
        }
    };
}

/// Repeats `impl v1::Name` blocks for the frozen copies. A module calls it once, with all its blocks. Inside a block,
/// shorten a path with `type`, because `use v1::...` is ambiguous.
macro_rules! for_both_shapes {
    ($($block:item)+) => {
        $($block)+

        mod released_shape {
            #[allow(unused_imports, reason = "the block may need only `v1`")]
            use super::*;
            use crate::released::v1;

            $($block)+
        }
    };
}
pub(crate) use for_both_shapes;

/// Like [`crate::v1`], but each frozen copy replaces the message of its name.
#[allow(missing_docs, clippy::all, reason = "generated; the .proto files carry the documentation")]
pub mod v1 {
    pub use crate::v1::*;

    include!("generated/released.rs");
}

fn optional<T>(field: Option<impl TryInto<T>>) -> Option<T> {
    field?.try_into().ok()
}

fn repeated<T>(field: Vec<impl Into<T>>) -> Vec<T> {
    field.into_iter().map(Into::into).collect()
}
