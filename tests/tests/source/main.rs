//! What a machine can check of the source itself: the walls between the parts, and how the code reads.

mod console;
mod features;
mod layers;
mod minimum_rust;
mod node_layers;
mod operations;
mod planted;
mod python;
mod tidy;
