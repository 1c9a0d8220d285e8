//! Tests of the governor, in simulated time.
