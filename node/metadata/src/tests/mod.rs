//! Tests of the meta group's state.

mod jobs;
mod manual;
mod members;
mod properties;
mod released_strings;
mod transfers;
mod world;

use crate::identity::ClusterRecord;
use crate::member::NodeDescription;
use crate::placement::{Candidate, place};
use crate::state::MetaState;
use crate::testing::*;
use crate::{Command, NodeNumber, Outcome, Version};
