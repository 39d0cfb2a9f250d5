//! The report as one page, with its plots as inline SVG. It loads nothing and runs no script.

use super::{Arm, HEADS, Report};

/// Okabe and Ito's palette, which readers with a colour deficiency can tell apart.
const COLOURS: [&str; 7] =
    ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#555555"];
/// From the nearest source to the furthest.
const SOURCES: [&str; 4] = ["#3f007d", "#6a51a3", "#9e9ac8", "#8c6d31"];
const STYLE: &str = "body{font:15px system-ui,sans-serif;max-width:70em;margin:2em auto;padding:0 1em;color:#222}\
    table{border-collapse:collapse;display:block;overflow-x:auto;font-size:13px}td,th{padding:.2em .5em;text-align:right;border-bottom:1px solid #ddd;white-space:nowrap}\
    td:first-child,th:first-child{text-align:left}svg{width:540px;max-width:100%;font-size:12px;vertical-align:top}\
    span{margin-right:1.2em;white-space:nowrap}";

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn key<'a>(names: impl Iterator<Item = &'a str>, colours: &[&str]) -> String {
    let entry =
        |(name, colour)| format!("<span><b style=\"color:{colour}\">■</b> {}</span>", escape(name));
    format!("<p>{}</p>", names.zip(colours.iter().cycle()).map(entry).collect::<String>())
}

fn text(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!("<text x=\"{x:.0}\" y=\"{y:.0}\" text-anchor=\"{anchor}\">{}</text>", escape(text))
}

/// The share of requests that had their first token by each time, on a logarithmic axis.
fn distribution(arms: &[Arm]) -> String {
    let logs = || arms.iter().flat_map(|arm| &arm.curve).map(|ms| ms.max(1.0).log10());
    let low = logs().reduce(f64::min).unwrap_or(0.0).floor();
    let high = logs().fold(low + 1.0, f64::max).ceil();
    let (x, y) = (
        |log: f64| 50.0 + (log - low) / (high - low) * 460.0,
        |percent: f64| 230.0 - percent * 2.2,
    );
    let mut svg = text(280.0, 268.0, "middle", "TTFT in ms");
    for log in (low as i32..=high as i32).map(f64::from) {
        svg += &format!("<path d=\"M{:.0} 10V230\" stroke=\"#ddd\"/>", x(log));
        svg += &text(x(log), 248.0, "middle", &10f64.powf(log).round().to_string());
    }
    for percent in [0.0, 50.0, 90.0, 100.0] {
        svg += &format!("<path d=\"M50 {:.0}H510\" stroke=\"#ddd\"/>", y(percent));
        svg += &text(44.0, y(percent) + 4.0, "end", &format!("{percent} %"));
    }
    for (arm, colour) in arms.iter().zip(COLOURS.iter().cycle()) {
        let point = |(percent, ms): (u8, &f64)| {
            format!("{:.1},{:.1} ", x(ms.max(1.0).log10()), y(percent.into()))
        };
        let points: String = (0..).zip(&arm.curve).map(point).collect();
        svg += &format!(
            "<polyline points=\"{points}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>"
        );
    }
    format!(
        "<svg viewBox=\"0 0 540 280\" role=\"img\" aria-label=\"Distribution of TTFT\">{svg}</svg>"
    )
}

/// Where prompts came from; a line marks the ceiling.
fn sources(arms: &[Arm]) -> String {
    let mut svg = String::new();
    for (row, arm) in (0u16..).zip(arms.iter().map(|arm| &arm.figures)) {
        let (y, c, mut x) = (f64::from(row) * 38.0 + 18.0, arm.cached_tokens, 0.0);
        svg += &text(0.0, y - 5.0, "start", &arm.policy);
        svg += &format!("<rect y=\"{y}\" width=\"520\" height=\"16\" fill=\"#eee\"/>");
        for (tokens, colour) in [c.gpu, c.dram, c.nvme, c.peer].into_iter().zip(SOURCES) {
            let width = tokens as f64 / arm.prompt_tokens.max(1) as f64 * 520.0;
            svg += &format!(
                "<rect x=\"{x:.1}\" y=\"{y}\" width=\"{width:.1}\" height=\"16\" fill=\"{colour}\"/>"
            );
            x += width;
        }
        svg += &format!(
            "<path d=\"M{:.1} {}v22\" stroke=\"#000\" stroke-width=\"2\"/>",
            arm.ceiling * 520.0,
            y - 3.0
        );
    }
    let height = arms.len() * 38 + 4;
    format!(
        "<svg viewBox=\"0 0 540 {height}\" role=\"img\" aria-label=\"Prompt tokens by source\">{svg}</svg>"
    )
}

impl Report {
    /// A page that needs no other file.
    pub fn html(&self) -> String {
        let row = |tag: &str, cells: [String; HEADS.len()]| {
            format!(
                "<tr>{}</tr>",
                cells.map(|cell| format!("<{tag}>{}</{tag}>", escape(&cell))).concat()
            )
        };
        let rows: String = self.arms.iter().map(|arm| row("td", arm.cells())).collect();
        let load = |arms: &[Arm]| {
            format!(
                "<h2>Sessions: {}</h2>{}{}<p>Prompt tokens by source. Grey is computed; the line is the ceiling.</p>{}{}",
                arms[0].load(),
                key(arms.iter().map(|arm| arm.figures.policy.as_str()), &COLOURS),
                distribution(arms),
                key(["KV pool", "DRAM", "NVMe", "peer"].into_iter(), &SOURCES),
                sources(arms)
            )
        };
        let loads: String =
            self.arms.chunk_by(|a, b| a.figures.sessions == b.figures.sessions).map(load).collect();
        let (title, head) = (escape(&self.title), row("th", HEADS.map(String::from)));
        format!(
            "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title><style>{STYLE}</style>\
             <h1>{title}</h1><table>{head}{rows}</table><p>{}</p>{loads}</html>\n",
            self.legend()
        )
    }
}
