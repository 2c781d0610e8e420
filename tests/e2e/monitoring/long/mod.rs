//! Further subjects of the metrics and the console.

mod groups;
