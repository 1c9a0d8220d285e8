//! The limits on paths, filters, projections and patches, which bound the work for one value.
//! `docs/reference/limits.md` lists them for users.

/// The maximum number of names and `[]` steps in a path.
pub const PATH_DEPTH_MAX: usize = 16;

/// The maximum total length of the names in a path.
pub const PATH_BYTES_MAX: usize = 1024;

/// The maximum nesting of `and`, `or` and `not`, including the innermost condition. A level takes up to two nested
/// messages on the wire, and protobuf decoders accept 100.
pub const FILTER_DEPTH_MAX: usize = 32;

/// The maximum number of conditions on fields in a filter.
pub const FILTER_CONDITIONS_MAX: usize = 256;

/// The maximum number of conditions on array elements in a filter. Each one reads its array.
pub const FILTER_ELEMENT_CONDITIONS_MAX: usize = 32;

/// The maximum number of constants in a filter.
pub const FILTER_CONSTANTS_MAX: usize = 1024;

/// The maximum total length of the names and constants in a filter.
pub const FILTER_BYTES_MAX: usize = 64 * 1024;

/// The maximum length of a filter's text form. Every valid filter fits, even if all its characters are escaped.
pub const FILTER_TEXT_BYTES_MAX: usize = 1024 * 1024;

/// The maximum length of a string or a number in a filter.
pub const CONSTANT_BYTES_MAX: usize = 4096;

/// The maximum magnitude of a constant's exponent in scientific notation. Numbers in values have no such limit.
pub const CONSTANT_EXPONENT_MAX: u32 = 999_999_999;

/// The maximum number of fields in an index.
pub const INDEX_FIELDS_MAX: usize = 8;

/// The maximum number of entries of one value in one index. A value with more distinct elements has one entry, which
/// every query on the elements examines. This number is part of the disk format.
pub const INDEX_ELEMENTS_MAX: usize = 256;

/// The maximum number of fields in a projection.
pub const SELECT_FIELDS_MAX: usize = 64;

/// The maximum nesting of objects in a merge patch. Arrays and their contents do not count.
pub const PATCH_DEPTH_MAX: usize = 16;
