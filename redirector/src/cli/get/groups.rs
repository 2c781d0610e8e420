//! `get groups`: standby groups, with the role and the replication lag of each instance.

use anyhow::Result;

use crate::api::view::{self, GroupStatus, InstanceRole};
use crate::cli::output::{Output, cell};
use crate::cli::target::Target;

const HEADER: &str = "GROUP NODE ROLE TOKEN LAG LAG-BYTES SYNCED COPIED CHECKPOINTS";

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let groups = target.view("/v1/groups", view::groups)?;
    output.one(&groups, || {
        let instances = groups.iter().flat_map(|group| group.instances.iter().map(move |one| (&group.name, one)));
        let problems =
            instances.filter_map(|(group, one)| Some(format!("{group} on {}: {}\n", one.node, one.problem.as_ref()?)));
        let choices = groups.iter().filter_map(|group| Some(format!("{}: {}\n", group.name, group.choices.as_ref()?)));
        output.table_text(HEADER, groups.iter().flat_map(rows)) + &problems.chain(choices).collect::<String>()
    })
}

fn rows(group: &GroupStatus) -> impl Iterator<Item = Vec<String>> {
    group.instances.iter().map(|instance| {
        vec![
            group.name.clone(),
            instance.node.clone(),
            instance.role.name().to_owned(),
            cell(matches!(instance.role, InstanceRole::Active | InstanceRole::Starting).then_some(group.token)),
            cell(instance.lag_ms.map(|lag| format!("{lag}ms"))),
            cell(instance.lag_bytes),
            cell(instance.synced_percent.map(|percent| format!("{percent}%"))),
            cell(instance.copied_bytes),
            cell(instance.checkpoint_bytes),
        ]
    })
}
