//! The agent starts, stops, dies and repairs its tables.

mod audit;
mod bpf_log;
mod clock;
mod programs;
mod startup;
mod supervised;
