//! The page of a benchmark report: self-contained HTML with a light and a dark theme.
//!
//! The page uses no scripts, fonts or external images, so it can be archived and mailed.

use std::fmt::Write as _;

use super::{
    escape_html,
    svg_line_chart::{Chart, dark_theme_css},
};

const STYLE: &str = "\
:root{--paper:#ffffff;--ink:#1b1f24;--faint:#59636e;--warning:#b3261e;--band:#f4f6f8}\
@media (prefers-color-scheme:dark){\
:root{--paper:#14171a;--ink:#e6e9ec;--faint:#9aa4ad;--warning:#ff8a80;--band:#1d2125}}\
.warning{color:var(--warning);font-weight:600}\
body{background:var(--paper);color:var(--ink);font:15px/1.5 system-ui,sans-serif;margin:0}\
main{max-width:1080px;margin:0 auto;padding:24px}\
h1{font-size:26px;margin:0 0 12px}h2{font-size:19px;margin:36px 0 8px}\
.headline{font-size:18px;border-left:4px solid var(--faint);padding-left:12px}\
svg{display:block;max-width:100%;height:auto;margin:28px 0}\
.wide{overflow-x:auto}table{border-collapse:collapse;font-size:13px;font-variant-numeric:tabular-nums}\
th,td{padding:3px 9px;text-align:right;white-space:nowrap}th{color:var(--faint);font-weight:600}\
tbody tr:nth-child(odd){background:var(--band)}\
.pairs th,.pairs td{text-align:left;white-space:normal}\
pre{overflow-x:auto;font-size:12px}";

/// A page under construction. Each method appends an element, and escapes its text.
#[derive(Debug)]
pub struct HtmlPage {
    title: String,
    body: String,
}

impl HtmlPage {
    /// Starts a page with its title and the warnings that apply to all results, so that a reader sees them first.
    pub fn new(title: &str, warnings: &[String]) -> Self {
        let mut page = Self { title: escape_html(title), body: render_element("h1", title) };
        warnings.iter().for_each(|warning| page.add_warning(warning));
        page
    }

    /// Appends the heading of a section.
    pub fn add_heading(&mut self, text: &str) {
        self.body += &render_element("h2", text);
    }

    /// Appends a paragraph.
    pub fn add_paragraph(&mut self, text: &str) {
        self.body += &render_element("p", text);
    }

    /// Appends a highlighted paragraph with a main result.
    pub fn add_headline(&mut self, text: &str) {
        self.body += &render_element("p class=\"headline\"", text);
    }

    /// Appends a warning.
    pub fn add_warning(&mut self, text: &str) {
        self.body += &render_element("p class=\"warning\"", &format!("Warning: {text}"));
    }

    /// Appends preformatted text.
    pub fn add_preformatted(&mut self, text: &str) {
        self.body += &render_element("pre", text);
    }

    /// Appends preformatted text that is hidden until the reader clicks on `summary`.
    pub fn add_collapsed_text(&mut self, summary: &str, text: &str) {
        let _ = writeln!(
            self.body,
            "<details>{}{}</details>",
            render_element("summary", summary),
            render_element("pre", text)
        );
    }

    /// Appends a chart.
    pub fn add_chart(&mut self, chart: &Chart) {
        self.body += &chart.render_inline_svg();
    }

    /// Appends a table with right-aligned cells.
    pub fn add_table(&mut self, header: &[impl AsRef<str>], rows: impl IntoIterator<Item = Vec<String>>) {
        let header: String = header.iter().map(|cell| render_element("th", cell.as_ref())).collect();
        let _ = writeln!(self.body, "<div class=\"wide\"><table><thead><tr>{header}</tr></thead><tbody>");
        for row in rows {
            let cells: String = row.iter().map(|cell| render_element("td", cell)).collect();
            let _ = writeln!(self.body, "<tr>{cells}</tr>");
        }
        self.body += "</tbody></table></div>\n";
    }

    /// Appends a table of names and values.
    pub fn add_key_value_table(&mut self, rows: &[(&str, String)]) {
        self.body += "<table class=\"pairs\"><tbody>\n";
        for (name, value) in rows {
            let _ =
                writeln!(self.body, "<tr>{}{}</tr>", render_element("th", name), render_element("td", value));
        }
        self.body += "</tbody></table>\n";
    }

    /// Returns the HTML document.
    pub fn render(&self) -> String {
        let Self { title, body } = self;
        let dark_charts = dark_theme_css();
        format!(
            "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/>\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>\
             <meta name=\"color-scheme\" content=\"light dark\"/><title>{title}</title>\n\
             <style>{STYLE}@media (prefers-color-scheme:dark){{{dark_charts}}}</style></head>\n\
             <body><main>{body}</main></body></html>\n"
        )
    }
}

/// Renders an element with escaped text content. `tag` may include attributes.
fn render_element(tag: &str, text: &str) -> String {
    let name = tag.split(' ').next().unwrap_or(tag);
    format!("<{tag}>{}</{name}>\n", escape_html(text))
}

#[cfg(test)]
mod tests {
    use super::{super::svg_line_chart::example_chart, *};

    fn example_page() -> String {
        let mut page = HtmlPage::new("a & b", &["<busy>".to_owned()]);
        page.add_headline("headline");
        page.add_chart(&example_chart());
        page.add_table(&["batch"], [vec!["1".to_owned()]]);
        page.add_key_value_table(&[("system", "Linux".to_owned())]);
        page.add_collapsed_text("CSV", "1,2");
        page.render()
    }

    #[test]
    fn page_is_well_formed_and_its_text_is_escaped() {
        let page = example_page();
        let tags = page.split('<').skip(1).map(|rest| rest.split('>').next().unwrap());
        let mut open = Vec::new();
        for tag in tags.filter(|tag| !tag.starts_with('!') && !tag.ends_with('/')) {
            let name = tag.split(' ').next().unwrap();
            match name.strip_prefix('/') {
                Some(closed) => assert_eq!(open.pop(), Some(closed), "{open:?}"),
                None => open.push(name),
            }
        }

        assert!(open.is_empty(), "{open:?}");
        assert!(page.contains("<title>a &amp; b</title>") && page.contains("&lt;busy&gt;"), "{page}");
    }

    #[test]
    fn page_is_self_contained() {
        let page = example_page();
        for reference in ["http:", "https:", "//", "src=", "href=", "url(", "@import", "<script", "<link"] {
            assert!(!page.contains(reference), "{reference} in {page}");
        }
    }

    #[test]
    fn themes_set_every_colour_of_a_chart() {
        let page = example_page();
        let svg = example_chart().render_svg();
        let colours: Vec<_> =
            svg.split([' ', '/', '>']).filter(|attribute| attribute.contains("=\"#")).collect();
        assert!(!colours.is_empty());
        for attribute in colours {
            assert!(page.contains(&format!("[{attribute}]{{")), "{attribute} has no rule");
        }
    }
}
