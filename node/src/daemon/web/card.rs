//! Turns the card of a repository into HTML that runs nothing and loads nothing. Anybody can write a card.

use ammonia::{Builder, UrlRelative};
use hfcache_layout::split_card;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};
use std::borrow::Cow;

/// The time to parse HTML grows with the square of its depth, so these two limits bound it. A card ends after
/// this many elements of Markdown.
const EVENTS_MAX: usize = 30_000;
/// Further tags of HTML are shown as text.
const TAGS_MAX: usize = 5_000;
/// Keeps the ids in a card apart from those of the page.
const ID_PREFIX: &str = "card-";

pub(super) fn to_html(card: &str) -> String {
    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH;
    let (_, markdown) = split_card(card);
    let mut parser = Parser::new_ext(markdown, options);
    let mut events: Vec<Event<'_>> = parser.by_ref().take(EVENTS_MAX).collect();
    name_headings(&mut events);
    let mut unchecked = String::new();
    html::push_html(&mut unchecked, simplify(events));
    if parser.next().is_some() {
        unchecked.push_str("<p>The rest of this card is in README.md.</p>");
    }
    Builder::default()
        .rm_tags(["img", "map", "area", "nav", "header", "footer"])
        .add_generic_attributes(["id"])
        .id_prefix(Some(ID_PREFIX))
        .url_relative(UrlRelative::Custom(Box::new(link_within_card)))
        .clean(&unchecked)
        .to_string()
}

/// Gives headings the ids that tables of contents refer to on the Hub.
fn name_headings(events: &mut [Event<'_>]) {
    let mut title = String::new();
    for event in events.iter_mut().rev() {
        match event {
            Event::End(TagEnd::Heading(_)) => title.clear(),
            Event::Text(text) | Event::Code(text) if title.len() < 200 => title.insert_str(0, text),
            Event::Start(Tag::Heading { id, .. }) => {
                let words = title.trim().to_lowercase().replace(' ', "-");
                *id = Some(words.replace(|c: char| !c.is_alphanumeric() && c != '-', "").into());
            }
            _ => {}
        }
    }
}

/// Drops images. One in a link leaves its description, because the link would be empty otherwise.
fn simplify(events: Vec<Event<'_>>) -> impl Iterator<Item = Event<'_>> {
    let mut images = 0;
    let mut is_in_link = false;
    let mut tags = 0;
    events.into_iter().filter_map(move |event| {
        match &event {
            Event::Start(Tag::Image { .. }) => images += 1,
            Event::End(TagEnd::Image) => images -= 1,
            Event::Start(Tag::Link { .. }) => is_in_link = true,
            Event::End(TagEnd::Link) => is_in_link = false,
            Event::Html(text) | Event::InlineHtml(text) => tags += text.matches('<').count(),
            _ => {}
        }
        match event {
            Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => None,
            _ if images > 0 && !is_in_link => None,
            Event::Html(text) | Event::InlineHtml(text) if tags > TAGS_MAX => Some(Event::Text(text)),
            event => Some(event),
        }
    })
}

/// Keeps only links within the card. Other relative links would lead to the endpoint, where a click could
/// start a download.
fn link_within_card(url: &str) -> Option<Cow<'_, str>> {
    Some(format!("#{ID_PREFIX}{}", url.strip_prefix('#')?.trim_start_matches('#')).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_lists_and_links_to_headings_work() {
        let card = "---\r\nlicense: mit\r\n---\r\n![image/png](a.png)\n\n1. [Summary](##model-summary)\n\n\
                    ## Model Summary\n| a | b |\n|---|--:|\n| 1 | 2 |\n\n[![Paper](b.svg)](https://example.org)";
        let html = to_html(card);
        for part in [
            "<li><a href=\"#card-model-summary\"",
            "<h2 id=\"card-model-summary\">",
            "<td>2</td>",
            ">Paper</a>",
        ] {
            assert!(html.contains(part), "{part} in {html}");
        }
        assert!(!html.contains("license") && !html.contains("png"), "{html}");
    }

    #[test]
    fn deep_nesting_is_bounded() {
        let html = to_html(&"<div>".repeat(50_000));
        assert!(html.matches("<div>").count() <= TAGS_MAX);
        assert!(to_html(&"* a\n".repeat(50_000)).contains("The rest of this card"));
    }
}
