use super::Dimension;
pub const COVERED_ELSEWHERE: &[(Dimension, &[&str], &str)] = &[];
