//! What `hfcache top` shows, as lines for a screen of any size. Pure, except for names of users.

use hfcache_node::accounts::Database;
use hfcache_node::health::overview::{DownloadOverview, Overview};
use hfcache_node::health::report::{NodeStatus, State, Status};
use hfcache_node::running::activity::{Busy, Flow};
use hfcache_node::units::{bytes, count, escape, rough};
use std::cmp::Reverse;
use std::collections::HashMap;

/// Most problems to show; `hfcache status` shows all.
const PROBLEMS_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    Plain,
    Head,
    Good,
    Bad,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub text: String,
    pub style: Style,
}

impl Line {
    pub fn new(style: Style, text: impl Into<String>) -> Self {
        Self { text: text.into(), style }
    }
}

/// Names of users, which may be slow to look up.
#[derive(Default)]
pub struct UserNames(HashMap<u32, String>);

impl UserNames {
    fn of(&mut self, uid: u32) -> &str {
        self.0.entry(uid).or_insert_with(|| Database::Passwd.name(uid))
    }
}

/// A table whose first column takes the space that the others leave.
struct Table<const N: usize> {
    head: [&'static str; N],
    rows: Vec<(Style, [String; N])>,
}

impl<const N: usize> Table<N> {
    fn lines(&self, rows: usize, width: usize) -> Vec<Line> {
        let cells = |at: usize| self.rows.iter().map(move |(_, row)| row[at].chars().count());
        let widths: Vec<usize> =
            (1..N).map(|at| cells(at).chain([self.head[at].len()]).max().unwrap_or(0).max(9)).collect();
        let others: usize = widths.iter().map(|width| width + 2).sum();
        let first = width.saturating_sub(others).max(12);
        let line = |style, row: &[&str]| {
            let mut text = format!("{:<first$}", clip(row[0], first));
            row[1..]
                .iter()
                .zip(&widths)
                .for_each(|(cell, width)| text.push_str(&format!("  {cell:>width$}")));
            Line::new(style, text)
        };
        let mut lines = vec![Line::new(Style::Plain, ""), line(Style::Head, &self.head)];
        for (style, row) in self.rows.iter().take(rows) {
            lines.push(line(*style, &row.each_ref().map(String::as_str)));
        }
        lines
    }
}

/// Long names keep their end, which differs more.
fn clip(text: &str, width: usize) -> String {
    let len = text.chars().count();
    if len <= width {
        return text.to_owned();
    }
    std::iter::once('…').chain(text.chars().skip(len + 1 - width)).collect()
}

/// Lines of at most this width, if no word is longer.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

fn rate(bytes_per_second: u64) -> String {
    if bytes_per_second == 0 { "-".into() } else { bytes(bytes_per_second) }
}

fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "-".into(), |share| format!("{:.0}%", share * 100.0))
}

pub fn draw(overview: &Overview, names: &mut UserNames, (width, height): (usize, usize)) -> Vec<Line> {
    let mut lines = health(&overview.status, width);
    lines.extend(traffic(overview));
    let nodes = nodes(&overview.status);
    let places = places(overview);
    let users = users(overview, names);
    let missing = Table {
        head: ["ASKED FOR, BUT NOT IN THE CACHE", "USERS"],
        rows: overview
            .missing
            .iter()
            .map(|repo| (Style::Plain, [escape(&repo.name), repo.users.to_string()]))
            .collect(),
    };
    let downloads = downloads(overview);
    let mut rows =
        [downloads.rows.len(), places.rows.len(), nodes.rows.len(), users.rows.len(), missing.rows.len()];
    // Each table needs two more lines.
    let tables = rows.iter().filter(|rows| **rows > 0).count();
    let free = height.saturating_sub(lines.len() + 2 * tables);
    while rows.iter().sum::<usize>() > free {
        let Some(longest) = rows.iter_mut().max().filter(|rows| **rows > 0) else { break };
        *longest -= 1;
    }
    let [download_rows, place_rows, node_rows, user_rows, missing_rows] = rows;
    for (rows, table) in [
        (node_rows, nodes.lines(node_rows, width)),
        (download_rows, downloads.lines(download_rows, width)),
        (place_rows, places.lines(place_rows, width)),
        (user_rows, users.lines(user_rows, width)),
        (missing_rows, missing.lines(missing_rows, width)),
    ] {
        if rows > 0 {
            lines.extend(table);
        }
    }
    lines.truncate(height);
    lines.iter_mut().for_each(|line| line.text = line.text.chars().take(width).collect());
    lines
}

fn downloads(overview: &Overview) -> Table<3> {
    let row = |DownloadOverview { repo, path, done, size }: &DownloadOverview| {
        let share = (*size > 0).then(|| *done as f64 / *size as f64);
        (Style::Plain, [escape(&format!("{repo}/{path}")), percent(share), bytes(*size)])
    };
    Table { head: ["DOWNLOADING", "DONE", "SIZE"], rows: overview.downloads.iter().map(row).collect() }
}

fn health(status: &Status, width: usize) -> Vec<Line> {
    let up = status.nodes.iter().filter(|node| node.state == State::Up).count();
    let is_fine = status.healthy || status.checking;
    let (word, style) = if is_fine { ("HEALTHY", Style::Good) } else { ("DEGRADED", Style::Bad) };
    let totals = &status.totals;
    let nodes = count(status.nodes.len() as u64, "node", "nodes");
    let stored = format!("{} stored, {} free", bytes(totals.bytes), bytes(totals.free));
    let light = match status.light_members.running {
        0 => String::new(),
        running => format!(", {}", count(running, "light member", "light members")),
    };
    let mut lines = vec![Line::new(style, format!("{word}  {up} of {nodes} up{light}, {stored}"))];
    if is_fine {
        return lines;
    }
    let problems = status.problems.iter().take(PROBLEMS_MAX);
    for problem in problems {
        for (at, text) in wrap(&escape(problem), width.saturating_sub(4)).into_iter().enumerate() {
            let mark = if at == 0 { '!' } else { ' ' };
            lines.push(Line::new(Style::Bad, format!("  {mark} {text}")));
        }
    }
    if status.problems.len() > PROBLEMS_MAX {
        let more = status.problems.len() - PROBLEMS_MAX;
        lines.push(Line::new(Style::Bad, format!("  ! {more} more; see `hfcache status`")));
    }
    lines
}

fn traffic(overview: &Overview) -> Vec<Line> {
    let Flow { read, from_disk, from_nodes, downloaded, written } = overview.traffic.per_second;
    let share = |part: u64| percent((read > 0).then(|| part.min(read) as f64 / read as f64));
    let mut sources = String::new();
    if read > 0 {
        let hot = percent(overview.traffic.per_second.hit_rate());
        sources = format!(
            "  from local copies {hot}, own disks {}, other nodes {}",
            share(from_disk),
            share(from_nodes)
        );
    }
    let plain = |text: String| Line::new(Style::Plain, text);
    let mut lines = vec![plain(format!("read     {:>10}/s{sources}", bytes(read)))];
    let download = if downloaded > 0 { format!("  downloaded {}/s", bytes(downloaded)) } else { "".into() };
    lines.push(plain(format!("written  {:>10}/s{download}", bytes(written))));
    let redundancy = &overview.status.redundancy;
    if redundancy.missing_bytes > 0 {
        let left = redundancy.repair_seconds_left.map(|left| format!(", about {}", rough(left)));
        let speed = match redundancy.repair_bytes_per_second {
            0 => "–".to_owned(),
            speed => format!("{}/s", bytes(speed)),
        };
        let missing = bytes(redundancy.missing_bytes);
        lines.push(plain(format!("rebuild  {speed:>12}  {missing} left{}", left.unwrap_or_default())));
    }
    lines
}

fn nodes(status: &Status) -> Table<6> {
    let flow = |node: &NodeStatus| node.facts.as_ref().map(|info| info.traffic).unwrap_or_default();
    let mut nodes: Vec<&NodeStatus> = status.nodes.iter().collect();
    nodes.sort_by_key(|node| (node.state == State::Up, Reverse(flow(node).sum())));
    let row = |node: &NodeStatus| {
        let style = if node.state == State::Up { Style::Plain } else { Style::Bad };
        let disk = match &node.facts {
            Some(info) if node.storage && node.capacity > 0 => {
                percent(Some(1.0 - info.free as f64 / node.capacity as f64))
            }
            _ => "-".into(),
        };
        let Flow { read, written, .. } = flow(node);
        let cells = [
            escape(&node.name),
            node.state.word().to_owned(),
            rate(read),
            rate(written),
            if node.storage { bytes(node.used) } else { "-".into() },
            disk,
        ];
        (style, cells)
    };
    Table {
        head: ["NODE", "STATE", "READ/S", "WRITTEN/S", "SHARDS", "DISK USED"],
        rows: nodes.into_iter().map(row).collect(),
    }
}

fn places(overview: &Overview) -> Table<5> {
    let rows = overview.places.iter().map(|place| {
        let Flow { read, written, .. } = place.busy.per_second;
        let hot = if place.hot > 0 { bytes(place.hot) } else { "-".into() };
        let cells = [escape(&place.name), rate(read), rate(written), bytes(place.bytes), hot];
        (Style::Plain, cells)
    });
    Table { head: ["REPOSITORY OR DIRECTORY", "READ/S", "WRITTEN/S", "SIZE", "COPIES"], rows: rows.collect() }
}

fn users(overview: &Overview, names: &mut UserNames) -> Table<5> {
    let rows = overview.users.iter().map(|user| {
        let Busy { per_second, total } = user.busy;
        let name = escape(names.of(user.uid));
        let cells =
            [name, rate(per_second.read), rate(per_second.written), bytes(total.read), bytes(total.written)];
        (Style::Plain, cells)
    });
    Table { head: ["USER", "READ/S", "WRITTEN/S", "READ", "WRITTEN"], rows: rows.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_fit_and_long_names_keep_their_end() {
        let row = |name: &str| (Style::Plain, [name.to_owned(), "1.0 GiB".to_owned()]);
        let table =
            Table { head: ["NAME", "SIZE"], rows: vec![row("short"), row(&"x/".repeat(40)), row("c")] };
        let lines = table.lines(2, 40);
        assert_eq!(lines.len(), 4);
        assert!(lines.iter().all(|line| line.text.chars().count() <= 40), "{lines:?}");
        assert!(lines[3].text.starts_with("…") && lines[3].text.ends_with("x/    1.0 GiB"), "{lines:?}");
        assert_eq!(clip("äöü", 3), "äöü");
        assert_eq!(clip("äöüß", 3), "…üß");
        assert_eq!(wrap("If it is gone, run: hfcache", 14), ["If it is gone,", "run: hfcache"]);
    }
}
