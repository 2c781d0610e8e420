//! Tests that depend on the kernel: it must accept the BPF programs, and the product must work on it.
//!
//! `cargo xtask test --full --only kernel` runs them on kernels from the oldest supported to the newest.

mod bonds;
mod object;
mod product;
mod programs;
mod vlans {
    mod long;
}
