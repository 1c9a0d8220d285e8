//! What filters, projections, index terms and merge patches mean for a JSON value.
//!
//! Nodes and clients share these pure functions. `docs/reference/filters.md` describes them for users.
//!
//! A value is JSON if it is one JSON text (RFC 8259) in UTF-8, without a byte order mark, at any depth. If an object
//! has several members with one name, the last counts. Numbers are never converted to floating point.
//!
//! ```
//! use krita_json::{Field, Filter};
//!
//! let filter = Field::new("status").equals("open").and(Field::new("amount").at_least(100));
//! assert_eq!(filter, Filter::parse(r#"status = "open" and amount >= 100"#)?);
//! assert!(filter.matches(br#"{"status": "open", "amount": 100.00}"#));
//! # Ok::<(), krita_json::Error>(())
//! ```

mod aggregate;
mod arithmetic;
mod decimal;
mod declaration;
mod document;
mod error;
mod filter;
mod identity;
mod increment;
mod index;
mod limits;
mod patch;
mod path;
mod projection;
mod scalar;
mod scanner;
mod term;
mod text;
mod time;

pub use aggregate::{
    Aggregation, Aggregator, Function, GROUP_FIELDS_MAX, GROUPS_BYTES_MAX, GROUPS_MAX, Groups, MEASURES_MAX,
};
pub use arithmetic::{NUMBER_DIGITS_MAX, Number, QUOTIENT_DIGITS, Quotient};
pub use declaration::{IndexKind, TAG_FIELD, Uniqueness, declare_index, declared_fields};
#[doc(hidden)]
pub use document::Document;
pub use document::{is_json, validate_json};
pub use error::Error;
pub use filter::{Field, FieldType, Filter, OrderedFilter, TypeMismatch};
pub use identity::{Identities, UNIQUE_VALUES_MAX};
pub use increment::{INCREMENTS_MAX, Increment, IncrementError, Increments};
pub use index::{Access, COMPOUND_TERM_BYTES_MAX, IndexFields, RangeOrder};
pub use limits::{
    CONSTANT_BYTES_MAX, CONSTANT_EXPONENT_MAX, FILTER_BYTES_MAX, FILTER_CONDITIONS_MAX, FILTER_CONSTANTS_MAX,
    FILTER_DEPTH_MAX, FILTER_ELEMENT_CONDITIONS_MAX, FILTER_TEXT_BYTES_MAX, INDEX_ELEMENTS_MAX,
    INDEX_FIELDS_MAX, PATCH_DEPTH_MAX, PATH_BYTES_MAX, PATH_DEPTH_MAX, SELECT_FIELDS_MAX,
};
pub use patch::{PatchError, merge_patch, require_object_patch, validate_patch};
pub use path::Path;
pub use projection::Projection;
pub use scalar::Scalar;
#[doc(hidden)]
pub use scanner::{RawJson, ReadError, deserialize, deserialize_members};
pub use term::{TERM_BYTES_MAX, Term, TermKind, TermRange, order_term, term_of};
pub use time::Spelling;
