//! Hot standby with the default lease, which a busy machine would end.

#[test]
fn calls_survive_their_server_only_with_checkpoints() -> anyhow::Result<()> {
    lab::demo::standby::run()
}
