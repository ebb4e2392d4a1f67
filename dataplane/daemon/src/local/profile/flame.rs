//! Renders a flame graph as SVG. A click on a frame zooms in, and a click on the root zooms out.

use std::collections::BTreeMap;
use std::fmt::Write as _;

const WIDTH: f64 = 1200.0;
const ROW_HEIGHT: f64 = 17.0;
const TOP_MARGIN: f64 = 30.0;
/// Frames with a smaller share of the samples are omitted.
const MIN_SHARE: f64 = 0.0002;

/// A call tree with sample counts.
#[derive(Debug, Default)]
pub(super) struct CallTree {
    samples: u64,
    children: BTreeMap<String, Self>,
}

impl CallTree {
    /// Adds samples with these frames, the outermost first.
    pub(super) fn add(&mut self, frames: impl IntoIterator<Item = String>, samples: u64) {
        self.samples += samples;
        let mut node = self;
        for frame in frames {
            node = node.children.entry(frame).or_default();
            node.samples += samples;
        }
    }

    pub(super) fn samples(&self) -> u64 {
        self.samples
    }

    fn depth(&self) -> usize {
        1 + self.children.values().map(Self::depth).max().unwrap_or(0)
    }

    pub(super) fn to_svg(&self, title: &str) -> String {
        let height = TOP_MARGIN + ROW_HEIGHT * self.depth() as f64 + 10.0;
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"monospace\" font-size=\"11\">\n\
             <style>rect{{stroke:#fff;stroke-width:.5}}svg{{background:#fff}}g{{cursor:pointer}}text{{pointer-events:none}}</style>\n\
             <text x=\"8\" y=\"18\" font-size=\"14\">{}</text>\n",
            escape_xml(title)
        );
        self.draw(&mut svg, "all", (0.0, height - ROW_HEIGHT - 5.0), self.samples.max(1) as f64);
        svg + SCRIPT + "</svg>\n"
    }

    fn draw(&self, svg: &mut String, name: &str, (x, y): (f64, f64), total_samples: f64) {
        let width = self.samples as f64 / total_samples;
        if width < MIN_SHARE {
            return;
        }
        let colour = name.bytes().fold(7u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        let hue = 10 + colour % 45;
        let lightness = 62 + colour / 45 % 16;
        let name = escape_xml(name);
        let _ = writeln!(
            svg,
            "<g data-x=\"{x:.6}\" data-w=\"{width:.6}\"><title>{name}: {:.2} %, samples: {}</title><rect y=\"{y}\" height=\"{ROW_HEIGHT}\" \
             fill=\"hsl({hue},85%,{lightness}%)\"/><text y=\"{}\">{name}</text></g>",
            100.0 * width,
            self.samples,
            y + 12.0,
        );
        let mut child_x = x;
        for (name, child) in &self.children {
            child.draw(svg, name, (child_x, y - ROW_HEIGHT), total_samples);
            child_x += child.samples as f64 / total_samples;
        }
    }
}

/// Lays out the frames, and zooms a clicked frame to the full width.
const SCRIPT: &str = r#"<script><![CDATA[
const frames = [...document.querySelectorAll("g")].map(g => ({ g, x: +g.dataset.x, w: +g.dataset.w, rect: g.querySelector("rect"), text: g.querySelector("text"), name: g.querySelector("text").textContent }));
function show(from, share) {
  for (const { g, x, w, rect, text, name } of frames) {
    const left = Math.max((x - from) / share, 0) * 1200, right = Math.min((x + w - from) / share, 1) * 1200, maxChars = Math.floor((right - left - 6) / 6.7);
    g.style.display = right - left < 0.2 ? "none" : "";
    rect.setAttribute("x", left); rect.setAttribute("width", Math.max(right - left, 0)); text.setAttribute("x", left + 3);
    text.textContent = maxChars < 3 ? "" : name.length > maxChars ? name.slice(0, maxChars - 1) + "…" : name;
  }
}
for (const { g, x, w } of frames) g.addEventListener("click", () => show(x, w));
show(0, 1);
]]></script>
"#;

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_layout_follows_sample_count_and_depth() {
        let mut call_tree = CallTree::default();
        let mut add =
            |frames: &[&str], samples| call_tree.add(frames.iter().map(|&frame| frame.to_owned()), samples);
        add(&["worker", "poll<T>", "read"], 60);
        add(&["worker", "poll<T>"], 20);
        add(&["engine"], 20);
        let svg = call_tree.to_svg("velod & co");
        let frame = |name: &str| {
            let line = svg
                .lines()
                .find(|line| line.contains(&format!("<title>{name}:")))
                .expect("the frame is in the SVG");
            let value = |key: &str| -> f64 {
                let rest = line.split(&format!("{key}=\"")).nth(1).expect("the attribute");
                rest.split('"').next().and_then(|value| value.parse().ok()).expect("a number")
            };
            (value("data-x"), value("data-w"), value("rect y"))
        };
        let worker = frame("worker");
        let poll = frame("poll&lt;T&gt;");
        let read = frame("read");
        assert_eq!((frame("engine").1, worker.0, worker.1, poll.1, read.1), (0.2, 0.2, 0.8, 0.8, 0.6));
        assert!(read.2 < poll.2 && poll.2 < worker.2 && worker.2 < frame("all").2);
        assert!(svg.contains("velod &amp; co") && call_tree.samples() == 100);
    }
}
