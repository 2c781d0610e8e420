//! `get vips`: virtual addresses, the nodes that hold them, and their default actions.

use crate::api::view::Vip;
use crate::cli::output::Row;

impl Row for Vip {
    const HEADER: &'static str = "ADDRESS DEFAULT-ACTION ECHO HELD HOLDERS SERVICES";
    const WIDE: &'static str = "ECHO";

    fn cells(&self) -> Vec<String> {
        let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
        let held = if self.is_held { "here" } else { "-" };
        let (plan, services) = (list(&self.holders), list(&self.services));
        vec![self.address.clone(), self.default_action.clone(), self.icmp_echo.clone(), held.to_owned(), plan, services]
    }
}
