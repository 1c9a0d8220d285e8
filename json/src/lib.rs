//! What filters, projections, index terms and merge patches mean for a JSON value. Pure functions.
