//! Renders a replay's report as one HTML page. It has no scripts and loads nothing.
//!
//! Each rule gets a table of the most denied clients and two inline SVG bar charts: its denials
//! over time, and its clients' peaks, which show how many clients another limit would affect.

use super::report::{Report, RuleReport};
use super::show::{Time, count, number, share};
use super::text::{COLUMNS, cells};

pub(super) const DOCTYPE: &str = "<!DOCTYPE html>";
const HEAD: &str = r#"<html lang="en"><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1"><title>Gabion replay</title>
<style>
:root { color-scheme: light dark; --denied: light-dark(#c2331f, #ff8a75);
  --allowed: light-dark(#1f62b8, #7db4ff); background: Canvas; color: CanvasText }
body { font: 16px/1.5 system-ui, sans-serif; max-width: 56rem; margin: 2rem auto; padding: 0 1rem }
h2 { margin-top: 2.5rem } p { margin: .3rem 0 } p, h2, code { overflow-wrap: anywhere }
pre { white-space: pre-wrap; overflow-wrap: anywhere; padding: .8rem; background: #8882 }
figure { margin: 1.5rem 0 } figcaption, caption { font-weight: 600; text-align: left }
.wide { overflow-x: auto } svg { min-width: 40rem; font-size: 13px; fill: currentColor }
line { stroke: #8885 } .limit { stroke: currentColor; stroke-dasharray: 6 4 }
.denied { fill: var(--denied) } .allowed { fill: var(--allowed) }
table { border-collapse: collapse; font-size: 14px; width: 100% }
th, td { padding: .2rem .6rem; text-align: right; white-space: nowrap; border-top: 1px solid #8885 }
tr > :last-child { text-align: left; white-space: normal; overflow-wrap: anywhere; min-width: 9rem }
</style><main><h1>Gabion replay</h1>
"#;

/// The plotted area, in a figure of 900 by 260.
const LEFT: f64 = 90.0;
const WIDTH: f64 = 790.0;
const BOTTOM: f64 = 230.0;
const HEIGHT: f64 = 215.0;

fn escaped(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('"', "&quot;");
    text.replace('<', "&lt;").replace('>', "&gt;")
}

/// An element for each text. All text from logs and policies enters the page here.
fn elements(tag: &str, texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    texts
        .into_iter()
        .map(|text| format!("<{tag}>{}</{tag}>\n", escaped(text.as_ref())))
        .collect()
}

/// Content that can be scrolled sideways, also by keyboard.
fn wide(content: &str) -> String {
    format!(r#"<div class="wide" tabindex="0">{content}</div>"#)
}

fn figure(class: &str, caption: &str, marks: &str) -> String {
    let label = format!(r#"role="img" aria-label="{}""#, escaped(caption));
    let plot = wide(&format!(
        r#"<svg viewBox="0 0 900 260" {label}>{marks}</svg>"#
    ));
    let caption = elements("figcaption", [caption]);
    format!(r#"<figure class="{class}">{caption}{plot}</figure>"#)
}

/// A bar with a tooltip. Positions here and below are shares of the plotted area, from its bottom
/// left corner.
fn bar(class: &str, from: f64, to: f64, top: f64, title: &str) -> String {
    let x = LEFT + from * WIDTH;
    // The minimum sizes keep every bar visible.
    let width = ((to - from) * WIDTH).max(0.5);
    let height = (top * HEIGHT).max(1.0);
    let title = elements("title", [title]);
    let y = BOTTOM - height;
    let area = format!(r#"x="{x:.2}" y="{y:.2}" width="{width:.2}" height="{height:.2}""#);
    format!(r#"<rect class="{class}" {area} shape-rendering="crispEdges">{title}</rect>"#)
}

fn y_tick(class: &str, position: f64, label: &str) -> String {
    let y = BOTTOM - position * HEIGHT;
    let right = LEFT + WIDTH;
    let x = LEFT - 8.0;
    format!(r#"<line class="{class}" x1="{LEFT}" x2="{right}" y1="{y:.2}" y2="{y:.2}"/>"#)
        + &format!(r#"<text x="{x}" y="{y:.2}" dy="4" text-anchor="end">{label}</text>"#)
}

fn x_tick(position: f64, anchor: &str, label: &str) -> String {
    let x = LEFT + position * WIDTH;
    let y = BOTTOM + 20.0;
    format!(r#"<text x="{x:.2}" y="{y}" text-anchor="{anchor}">{label}</text>"#)
}

/// The chart of denied requests in each interval.
fn denials(report: &Report, rule: &RuleReport) -> String {
    let step_s = report.interval_s;
    // The axis covers whole intervals, so its ends are rounded outwards.
    let from_s = report.from.0 / step_s * step_s;
    let to_s = (report.to.0 + step_s) / step_s * step_s;
    let x = |at_s: u64| (at_s - from_s) as f64 / (to_s - from_s) as f64;
    let denials = rule.timeline.iter().map(|interval| interval.denied);
    let most = denials.max().unwrap_or(0);
    // The axis ends at a round number whose half is round too: 37 gives 40, and 130 gives 140.
    let top = most
        .max(1)
        .next_multiple_of(2 * 10u64.pow((most / 2).max(1).ilog10()));
    let mut marks = String::new();
    for denied in [0, top / 2, top] {
        marks += &y_tick("grid", denied as f64 / top as f64, &number(denied));
    }
    for (at_s, anchor) in [
        (from_s, "start"),
        (from_s.midpoint(to_s), "middle"),
        (to_s, "end"),
    ] {
        marks += &x_tick(x(at_s), anchor, &Time(at_s).to_string());
    }
    for interval in rule.timeline.iter().filter(|interval| interval.denied > 0) {
        let title = format!(
            "{}: {}",
            interval.start,
            share(interval.denied, interval.requests, "request")
        );
        let from = x(interval.start.0);
        let to = x(interval.start.0 + step_s);
        marks += &bar(
            "denied",
            from,
            to,
            interval.denied as f64 / top as f64,
            &title,
        );
    }
    let caption = format!("Requests denied in each {}", report.interval());
    figure("denials", &caption, &marks)
}

/// Clients from the highest peak to the lowest, on logarithmic axes.
fn peaks(rule: &RuleReport) -> String {
    let peaks = &rule.clients_by_peak_percent;
    let Some(highest) = peaks.keys().next_back() else {
        return String::new();
    };
    // The axis counts powers of ten of a percentage, and always includes the limit, at 100%.
    let decades = highest.ilog10().max(2) + 1;
    let clients: u64 = peaks.values().sum();
    // Ranks start at 1, and the bar of rank `r` reaches to rank `r + 1`. Clients with the same peak
    // share one bar.
    let x = |rank: u64| (rank as f64).ln() / (clients as f64 + 1.0).ln();
    let mut marks = String::new();
    let mut rank = 1;
    for (percent, alike) in peaks.iter().rev() {
        let class = if *percent > 100 { "denied" } else { "allowed" };
        let title = format!(
            "{}: {}% of the limit",
            count(*alike, "client"),
            number(*percent)
        );
        let top = (*percent as f64).log10() / f64::from(decades);
        marks += &bar(class, x(rank), x(rank + alike), top, &title);
        rank += alike;
    }
    for decade in 0..=decades {
        let at = f64::from(decade) / f64::from(decades);
        marks += &match decade {
            2 => y_tick("limit", at, "limit"),
            _ => y_tick("grid", at, &format!("{}%", number(10u64.pow(decade)))),
        };
    }
    for rank in (0..=clients.ilog10()).map(|decade| 10u64.pow(decade)) {
        marks += &x_tick(x(rank).midpoint(x(rank + 1)), "middle", &number(rank));
    }
    let caption = "Each client's peak against the limit, by rank (logarithmic scales)";
    figure("peaks", caption, &marks)
}

pub(super) fn page(report: &Report) -> String {
    let mut page = format!("{DOCTYPE}\n{HEAD}{}", elements("p", report.summary()));
    if let Some(suggestion) = &report.suggestion {
        page += &elements("h2", [suggestion.summary()]);
        for (title, text) in suggestion.dry_run.titled() {
            page += &(elements("h3", [title]) + &elements("pre", [text]));
        }
    }
    for rule in &report.rules {
        page += "<section>";
        page += &(elements("h2", [&rule.name]) + &elements("code", [&rule.rule]));
        page += &elements("p", report.summary_of(rule));
        // A rule that decided no request has nothing to chart.
        if rule.replayed {
            page += &(denials(report, rule) + &peaks(rule));
        }
        if !rule.top_clients.is_empty() {
            let mut rows = String::new();
            for client in &rule.top_clients {
                rows += &format!("<tr>{}</tr>", elements("td", cells(client)));
            }
            let caption = elements("caption", ["Hit hardest"]);
            let header = elements("th", COLUMNS);
            page += &wide(&format!("<table>{caption}<tr>{header}</tr>{rows}</table>"));
        }
        page += "</section>\n";
    }
    page + "</main></html>\n"
}
