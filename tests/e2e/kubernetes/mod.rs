//! Services of Kubernetes. CI runs the demo on real kubelets, and the long tests have the other cases.

mod long;
mod managed;

use anyhow::Result;

#[test]
fn demo_breaks_no_connection_to_other_workers() -> Result<()> {
    lab::demo::kubernetes::run()
}
