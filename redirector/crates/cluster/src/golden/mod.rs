//! Compares what this build stores, sends and computes with the samples in `tests/golden`.

mod consensus;
mod files;
mod groups;
mod packets;
mod rollout;
