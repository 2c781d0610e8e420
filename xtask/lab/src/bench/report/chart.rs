//! Draws the main results of the model of a NIC as bars, in SVG.

use super::Results;
use super::fields::{figure, number, text};

/// The workloads, with their headings.
const WORKLOADS: [(&str, &str); 2] = [("request", "Small packets"), ("bulk", "Bulk")];
const PEERS: [&str; 5] =
    ["Linux, plain routing", "IPVS, DSR", "nftables, masquerading", "nftables, flowtable", "IPVS, NAT"];
const OWN: [&str; 5] = ["DSR, stateless", "DSR, tracked", "DSR, 3 nodes", "source NAT", "source NAT, 3 nodes"];

const OWN_COLOUR: &str = "#2563eb";
const PEER_COLOUR: &str = "#d97706";

// In pixels.
const WIDTH: usize = 860;
const LINE_HEIGHT: usize = 22;
const LABEL_WIDTH: f64 = 280.0;
const LONGEST_BAR: f64 = 510.0;

enum Line {
    Heading(&'static str),
    Bar { label: String, colour: &'static str, ns: f64 },
}

pub(super) fn svg(results: &Results) -> String {
    let lines = lines(results);
    let times = lines.iter().filter_map(|line| if let Line::Bar { ns, .. } = line { Some(*ns) } else { None });
    let pixels_per_ns = LONGEST_BAR / times.fold(1.0, f64::max);
    let height = LINE_HEIGHT * (lines.len() + 2);

    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"
  font-family="sans-serif" font-size="14" fill="#374151">
<rect width="100%" height="100%" fill="white"/>
<text x="{LABEL_WIDTH}" y="{LINE_HEIGHT}">CPU time for a frame in a model of a NIC, in ns; less is better</text>
"##
    );
    for (line, at) in lines.iter().zip(2..) {
        let y = LINE_HEIGHT * at;
        svg += &match line {
            Line::Heading(heading) => format!(r#"<text x="10" y="{y}" font-weight="bold">{heading}</text>"#),
            Line::Bar { label, colour, ns } => {
                let length = (ns * pixels_per_ns).round();
                format!(
                    r#"<text x="24" y="{y}">{label}</text>
<rect x="{LABEL_WIDTH}" y="{top}" width="{length}" height="14" fill="{colour}"/>
<text x="{end}" y="{y}">{time}</text>"#,
                    top = y - 12,
                    end = LABEL_WIDTH + length + 6.0,
                    time = number(*ns),
                )
            }
        };
        svg.push('\n');
    }
    svg + "</svg>\n"
}

fn lines(results: &Results) -> Vec<Line> {
    let mut lines = Vec::new();
    for (workload, heading) in WORKLOADS {
        lines.push(Line::Heading(heading));
        for row in results.rows("nic").into_iter().filter(|row| row["workload"] == workload) {
            let name = text(row, "balancer");
            let ns = figure(row, "ns").unwrap_or_default();
            if OWN.contains(&name.as_str()) {
                lines.push(Line::Bar { label: format!("Redirector, {name}"), colour: OWN_COLOUR, ns });
            } else if PEERS.contains(&name.as_str()) {
                lines.push(Line::Bar { label: name, colour: PEER_COLOUR, ns });
            }
        }
    }
    lines
}
