//! Tests of the protocol's frames, generated code, released shapes and reference pages.

mod documentation;
mod frames;
mod generated;
mod released;
