//! The console in Chromium, through a partition, the death of an agent and of a node, and while an agent hangs.

use std::net::TcpListener;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Cut, LISTENER, Topology, vip4, vip6};
use lab::traffic::{HTTP_PORT, Load};
use redirector::api::view::{Incidents, Rates};
use redirector::api::why::Explanation;

use super::browser::Browser;
use crate::harness::clients::Requests;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::{Cluster, wait_for, wait_until};

/// The service of the pool `stateless6`.
const SHOP: &str = "shop_checkout_europe_west_production";

#[test]
fn console_shows_nothing_false_during_faults() -> Result<()> {
    // The picture draws the backends of such a pool without their names.
    let topology = Topology { backends: 4, ..Topology::for_test("console") };
    let mut config = Config::standard(&topology);
    config.service[1].name = SHOP.to_owned();
    let cluster = Cluster::with_holders(&topology, config)?;
    cluster.lab.forward_console(cluster.lab.client().run(|| TcpListener::bind(LISTENER))??)?;
    let mut page = Browser::open(&cluster.lab, &format!("http://{LISTENER}/"))?;
    page.wait_for_text("h1", "All is well")?;
    page.wait_for_text("#status", "3 alive")?;
    page.wait_for_text(&format!("[data-key='vip {}']", vip4(1)), "held by n")?;
    page.wait_for_text("#freshness", "live")?;
    let requests =
        Requests::of(&cluster.lab, Load::new(cluster.config.targets(HTTP_PORT), 40, Duration::from_secs(240)))?;
    ensure_rates_are_shown(&cluster, &mut page)?;
    ensure_why_matches_command(&cluster, &mut page)?;
    ensure_search_shows_what_belongs_to_a_match(&mut page)?;
    ensure_traffic_without_an_agent_is_unknown(&cluster, &mut page)?;
    let closed = heal_a_partition(&cluster)?;

    cluster.lab.kill("n2")?;
    let killed_at = UNIX_EPOCH.elapsed()?;
    page.wait_for_text(".problems", "node-down n2")?;
    page.wait_for("h1", "a problem", |text| text.contains("problem"))?;
    page.wait_for("[data-key='node n2']", "a dead node", |text| text.contains("suspect") || text.contains("down"))?;
    page.wait_for_text("[data-key='node n3']", "alive")?;
    ensure_curve_ends_before(killed_at, &mut page)?;
    requests.finish()?;
    ensure_dead_node_keeps_colour_and_past(&mut page)?;
    ensure_curve_ends_before(killed_at, &mut page)?;
    ensure_page_keeps(&closed, &mut page)?;
    ensure_node_keeps(&closed, &cluster, "n1")?;

    cluster.lab.pause("n1")?;
    ask_why(&mut page, "198.51.100.8:40001")?;
    let waiting = page.text("#explanation")?;
    ensure!(waiting.contains("198.51.100.8:40001") && !waiting.contains("Verdict"), "{waiting}");
    // n3 now has only its own disk, and its own events blame the other side of the partition.
    cluster.lab.kill_agent("n3")?;
    cluster.lab.start_agent("n3")?;
    ensure_node_keeps(&closed, &cluster, "n3")?;
    page.wait_for_text("#stale", "The agent of n1 does not respond")?;
    cluster.lab.resume("n1")?;
    page.wait_for("#stale", "nothing", str::is_empty)?;
    [390, 720].into_iter().try_for_each(|width| ensure_all_fits(width, &mut page))?;
    ensure!(page.errors.is_empty(), "{:#?}", page.errors);
    Ok(())
}

/// Types into the search, and returns the rows of the table that it opens.
fn search(page: &mut Browser, text: &str) -> Result<String> {
    page.evaluate(&format!("filter.value = '{text}'; filter.dispatchEvent(new Event('input'))"))?;
    page.text("#states tbody")
}

fn open_tab(page: &mut Browser, tab: &str) -> Result<String> {
    page.evaluate(&format!("document.querySelector('[data-tab={tab}]').click()"))?;
    page.text("#states tbody")
}

fn ensure_search_shows_what_belongs_to_a_match(page: &mut Browser) -> Result<()> {
    let backends = search(page, "stateless6/b3")?;
    ensure!(backends.starts_with("stateless6/b3") && !backends.contains("/b1"), "{backends}");
    let picture = page.text("#columns")?;
    ensure!(picture.contains(" b3 ") && picture.contains(SHOP) && !picture.contains("stateful"), "{picture}");

    for text in ["SHOP".to_owned(), format!("[{}]:{HTTP_PORT}", vip6(1))] {
        let services = search(page, &text)?;
        ensure!(services.starts_with(SHOP) && !services.contains("stateful"), "{text}: {services}");
        let backends = open_tab(page, "backends")?;
        ensure!(backends.matches("stateless6/").count() == 4 && !backends.contains("stateful"), "{text}: {backends}");
    }

    let services = search(page, &format!("{}:{HTTP_PORT}", vip4(2)))?;
    ensure!(services.starts_with("stateful4") && !services.contains("stateless"), "{services}");
    search(page, &format!("{}:1", vip4(2)))?;
    ensure!(open_tab(page, "services")?.is_empty(), "a port without a service has a match");
    search(page, "").map(drop)
}

/// The holder of a stateless service's VIP serves all its packets, also without its agent.
fn ensure_traffic_without_an_agent_is_unknown(cluster: &Cluster, page: &mut Browser) -> Result<()> {
    let holder = cluster.lab.holder(vip4(1).into())?;
    cluster.lab.kill_agent(&holder)?;
    page.wait_for_text("#coverage", &format!("without {holder}"))?;
    for rate in [format!("[data-key='vip {}'] .rate", vip4(1)), format!("[data-key='node {holder}'] .rate")] {
        page.wait_for(&rate, "an unknown rate", |text| text == "?" || text.starts_with('≥'))?;
    }
    let rates =
        "[...document.querySelectorAll('#states td.number:not([data-title^=Up])')].map((cell) => cell.innerText)";
    let rates: Vec<String> = serde_json::from_value(page.evaluate(rates)?)?;
    ensure!(!rates.is_empty() && rates.iter().all(|rate| rate.starts_with(['?', '≥'])), "{rates:?}");
    page.wait_for(".reading", "a lower bound", |text| text.starts_with(['?', '≥']))?;

    cluster.lab.start_agent(&holder)?;
    page.wait_for_text("#coverage", "all nodes together")?;
    wait_until_redundant(cluster)
}

/// An incident's number and title.
type Identity = (usize, String);

/// Cuts n3 off for a while, and returns its incident when all nodes have stored it as closed.
fn heal_a_partition(cluster: &Cluster) -> Result<Identity> {
    let find = || {
        let all: Incidents = cluster.lab.ask("n1", &["get", "incidents"])?;
        anyhow::Ok(all.incidents.into_iter().rfind(|incident| incident.title == "node n3 went down"))
    };
    cluster.lab.partition(&["n3"], &["n1", "n2"], Cut::BothWays)?;
    wait_for("the partition is an incident", find, |it| it.as_ref().is_some_and(|it| it.ended_at_ms.is_none()))?;
    cluster.wait_for_output("n3", &["get", "events"], "suspected")?;
    cluster.lab.heal()?;
    wait_until_redundant(cluster)?;
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} has stored the incident as closed"), || {
            let log = std::fs::read_to_string(cluster.data_dir(&node).join("incidents.json")).unwrap_or_default();
            Ok(log.contains("node n3 went down") && !log.contains(r#""ended_at_ms":null"#))
        })?;
    }
    let incident = find()?.context("the incident is gone")?;
    Ok((incident.number, incident.title))
}

fn ensure_page_keeps((number, title): &Identity, page: &mut Browser) -> Result<()> {
    page.wait_for("#incidents ul", "the death", |text| text.contains("node n2 went down"))?;
    let closed = page.text(&format!("[data-toggle='incident:{number}']"))?;
    ensure!(closed.starts_with(title) && closed.contains("lasted"), "{}", page.text("#incidents")?);
    Ok(())
}

fn ensure_node_keeps((number, title): &Identity, cluster: &Cluster, node: &str) -> Result<()> {
    let shown = cluster.run_ok(node, &["get", "incidents", &number.to_string()])?;
    ensure!(shown.starts_with(&format!("incident {number}: {title}\n")), "on {node}: {shown}");
    Ok(())
}

/// If the curve of n2 went on, the plot would count its traffic twice: its peers have taken that over.
fn ensure_curve_ends_before(killed_at: Duration, page: &mut Browser) -> Result<()> {
    let killed_at_ms = killed_at.as_millis() as f64;
    let plot_end = "Date.parse(document.querySelector('.plot time').dateTime)";
    wait_until("the plot has the time after the death", || {
        Ok(page.evaluate(plot_end)?.as_f64() > Some(killed_at_ms + 4000.0))
    })?;
    // The plot is 300 units wide, one for each second.
    let curve = "document.querySelector('.plot .curve.series-1').getBBox()";
    let curve_end_ms = page.evaluate(&format!("{plot_end} - (300 - {curve}.x - {curve}.width) * 1000"))?;
    let late_ms = curve_end_ms.as_f64().context("no curve")? - killed_at_ms;
    ensure!(late_ms <= 0.0, "the curve ends {late_ms} ms after the death");
    page.wait_for_text(".legend", "share is unknown")
}

/// No cell, name, address or holder is hidden or cut off.
fn ensure_all_fits(width: u32, page: &mut Browser) -> Result<()> {
    let unreadable = "[...document.querySelectorAll('#states td:not(:empty), #columns .line > span:not(:empty)')]
        .filter((part) => !part.offsetWidth || part.scrollWidth > part.clientWidth
            || part.getBoundingClientRect().right > part.closest('.box, .scroll').getBoundingClientRect().right + 1)
        .map((part) => part.textContent)";
    page.use_screen(width)?;
    for tab in ["services", "vips", "nodes", "backends"] {
        open_tab(page, tab)?;
        let parts = page.evaluate(unreadable)?;
        ensure!(parts.as_array().is_some_and(Vec::is_empty), "at {width} pixels, {tab} hides {parts}");
    }
    ensure!(page.evaluate("document.documentElement.scrollWidth")? == width, "the page is wider than the screen");
    Ok(())
}

/// A page that is opened after the death has not seen the node alive. The second colour must stay that of n2.
fn ensure_dead_node_keeps_colour_and_past(page: &mut Browser) -> Result<()> {
    page.reload()?;
    page.wait_for_text(".problems", "node-down n2")?;
    page.wait_for_text(".legend", "n1 n2 n3 No new samples from n2")?;
    let colour = "document.querySelector('.legend .series-1').parentElement.innerText";
    ensure!(page.evaluate(colour)? == "n2", "n2 has lost its colour");
    let past = page.evaluate("document.querySelector('.plot .curve.series-1').getBBox().height")?;
    ensure!(past.as_f64() > Some(0.0), "the plot does not have the traffic that n2 has served");
    Ok(())
}

fn ensure_rates_are_shown(cluster: &Cluster, page: &mut Browser) -> Result<()> {
    wait_until("services and backends have the same total, from all nodes", || {
        let Rates { nodes, served, .. } = serde_json::from_str(&cluster.lab.get_ok("n1", "/v1/rates")?)?;
        let [services, backends] =
            [&served.services, &served.backends].map(|rates| rates.values().map(|rate| rate.packets).sum::<f32>());
        Ok(nodes.len() == 3 && served.services.len() == 4 && (services / backends - 1.0).abs() < 0.05)
    })?;
    for list in ["services", "backends"] {
        wait_until(&format!("`get {list}` shows the 40 new connections a second of all nodes"), || {
            let table = cluster.run_ok("n2", &["get", list, "-o", "wide"])?;
            let end = table.find("CONN/S").context("no such column")? + "CONN/S".len();
            let rate = |line: &str| line.get(..end)?.rsplit(' ').next()?.parse::<f32>().ok();
            Ok((36.0..=44.0).contains(&table.lines().filter_map(rate).sum::<f32>()))
        })?;
    }
    let is_positive = |text: &str| text.split(' ').next().and_then(|number| number.parse().ok()) > Some(0.0);
    for rate in [&format!("[data-key='vip {}'] .rate", vip4(2)), "[data-key='pool stateful4'] .rate", ".reading"] {
        page.wait_for(rate, "a rate", is_positive)?;
    }
    for rate in [".plot:nth-of-type(2) .reading", "#states tbody td.number"] {
        page.wait_for(rate, "a rate of connections", is_positive)?;
    }
    ensure!(page.evaluate("document.querySelectorAll('#edges .used').length")?.as_u64() > Some(0));
    Ok(())
}

fn ask_why(page: &mut Browser, client: &str) -> Result<()> {
    let vip = format!("{}:{HTTP_PORT}", vip4(2));
    page.evaluate(&format!("why.client.value = '{client}'; why.vip.value = '{vip}'; why.requestSubmit()")).map(drop)
}

fn ensure_why_matches_command(cluster: &Cluster, page: &mut Browser) -> Result<()> {
    let client = "198.51.100.7:40000";
    let vip = format!("{}:{HTTP_PORT}", vip4(2));
    // The owner changes if a busy machine causes a suspicion.
    wait_until("the form gives the response of the command", || {
        ask_why(page, client)?;
        page.wait_for("#explanation", "a response", |text| !text.contains("waiting"))?;
        let why: Explanation = cluster.lab.ask("n1", &["why", "tcp", client, &vip])?;
        let text = page.text("#explanation")?;
        Ok(text.starts_with(&format!("tcp {client} → {vip} "))
            && why.owner.is_some_and(|owner| text.contains(&format!("Owner {owner}")))
            && text.contains(&format!("Verdict {}", why.verdict)))
    })?;
    ask_why(page, "198.51.100.7")?;
    page.wait_for_text("#explanation", "no port")?;
    ask_why(page, "198.51.100.700:1")?;
    page.wait_for_text("#explanation", "Client: “198.51.100.700:1” is no address")
}
