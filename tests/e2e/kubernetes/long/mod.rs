//! The Helm chart on real kubelets. A lab takes most of a minute to start, so each test has several steps.

mod addresses;
mod controllers;
mod harness;
mod installation;
mod members;
mod services;
mod upstream;
mod workers;

use anyhow::Result;

#[test]
fn controller_passes_its_lints_and_unit_tests() -> Result<()> {
    xtask::controller::check()
}

#[test]
fn demo_breaks_no_connection_to_other_workers() -> Result<()> {
    lab::demo::kubernetes::run()
}
