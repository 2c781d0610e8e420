//! Hot standby with the default lease, which a busy machine would end.

#[test]
fn calls_survive_their_server_only_with_checkpoints() -> anyhow::Result<()> {
    lab::demo::standby::run()
}

mod long {
    use anyhow::Result;
    use lab::testbed::{GroupOptions, GroupSite};
    use lab::traffic::HTTP_PORT;

    use crate::harness::examples::with_logs;
    use crate::standby::failures::ensure_groups_gather;

    #[test]
    fn groups_gather_on_one_node_with_the_default_lease() -> Result<()> {
        let site = GroupSite::up("cutdefault", GroupOptions { tcp_port: Some(HTTP_PORT), ..GroupOptions::default() })?;
        with_logs(&site.lab, ensure_groups_gather(&site, "500ms"))
    }
}
