//! Finds what is wrong, as far as this node can see it.

mod problem;

pub use problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind};
