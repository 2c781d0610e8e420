//! `get vips`: virtual addresses, the nodes that hold them, and their default actions.

use crate::api::view::Vip;
use crate::cli::output::Row;

impl Row for Vip {
    const HEADER: &'static str = "ADDRESS DEFAULT-ACTION ECHO HELD HOLDERS SERVICES INELIGIBLE";
    const WIDE: &'static str = "ECHO INELIGIBLE";

    fn cells(&self) -> Vec<String> {
        let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
        let holder = self.floating.as_ref().and_then(|floating| floating.holder.as_deref());
        let held = if self.is_held { "here" } else { holder.unwrap_or("-") };
        let services = match (&self.floating, &self.source_of) {
            (Some(_), _) => "(floating)".to_owned(),
            (None, Some(member)) => format!("(source of {member})"),
            (None, None) => list(&self.services),
        };
        let ineligible_reasons = self.floating.iter().flat_map(|floating| &floating.ineligible_reasons);
        let ineligible_reasons =
            list(&ineligible_reasons.map(|(node, why)| format!("{node}: {why}")).collect::<Vec<_>>());
        let action = self.default_action.clone();
        let echo = self.icmp_echo.clone();
        vec![self.address.clone(), action, echo, held.to_owned(), list(&self.holders), services, ineligible_reasons]
    }
}
