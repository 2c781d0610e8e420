//! `get vips`: virtual addresses, the nodes that hold them, and their default actions.

use crate::api::view::Vip;
use crate::cli::output::Row;

impl Row for Vip {
    const HEADER: &'static str = "ADDRESS DEFAULT-ACTION ECHO HELD HOLDERS SERVICES OBSTACLES";
    const WIDE: &'static str = "ECHO OBSTACLES";

    fn cells(&self) -> Vec<String> {
        let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
        let holder = self.floating.as_ref().and_then(|floating| floating.holder.as_deref());
        let held = if self.is_held { "here" } else { holder.unwrap_or("-") };
        let services = if self.floating.is_some() { "(floating)".to_owned() } else { list(&self.services) };
        let obstacles = self.floating.iter().flat_map(|floating| &floating.obstacles);
        let obstacles = list(&obstacles.map(|(node, why)| format!("{node}: {why}")).collect::<Vec<_>>());
        let (action, echo) = (self.default_action.clone(), self.icmp_echo.clone());
        vec![self.address.clone(), action, echo, held.to_owned(), list(&self.holders), services, obstacles]
    }
}
