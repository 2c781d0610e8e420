//! Standby groups in `status`, in the metrics and in the console.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use lab::testbed::{GroupOptions, GroupSite};
use xtask::step;

use crate::harness::wait_until;
use crate::monitoring::browser::Browser;
use crate::monitoring::{ensure_promtool_accepts, sample};
use crate::standby::with_site;

#[test]
fn status_metrics_and_console_show_roles_and_lag() -> Result<()> {
    with_site("roles", GroupOptions::default(), |site| {
        let lab = &site.lab;
        lab.nodes().iter().try_for_each(|node| site.supervise_calls(node, &[], &[]).map(drop))?;
        let (active, token) = site.wait_until_redundant()?;
        let standby = GroupSite::other(&active);
        wait_until("`status` shows both roles, and no problem", || {
            let status = step::read(&mut lab.redirector(standby, &["status"])?).unwrap_or_default();
            Ok(status.contains(&format!("{active} active")) && status.contains(&format!("{standby} standby (lag 0ms)")))
        })?;
        let metrics = lab.get_ok("n1", "/metrics")?;
        ensure_promtool_accepts(&metrics)?;
        for (series, value) in [
            ("token{group=\"app\"}".to_owned(), token as f64),
            (format!("role{{group=\"app\",node=\"{active}\",state=\"active\"}}"), 1.0),
            (format!("lag_bytes{{group=\"app\",node=\"{standby}\"}}"), 0.0),
        ] {
            ensure!(sample(&metrics, &format!("redirector_group_{series}")) == Some(value), "{series} is not {value}");
        }
        // The witness on the client's host has the usual port.
        let listener = lab.client().run(|| TcpListener::bind("127.0.0.1:0"))??;
        let address = listener.local_addr()?;
        lab.forward_console(listener)?;
        let mut page = Browser::open(lab, &format!("http://{address}/"))?;
        page.wait_for("#groups", "roles and lag", |text| {
            ["active", "standby", "0ms, 0 B"].iter().all(|it| text.contains(it))
        })?;
        ensure!(page.errors.is_empty(), "{:#?}", page.errors);
        Ok(())
    })
}
