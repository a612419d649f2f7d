//! Standard output: tables for users, JSON for programs.

use std::convert::Infallible;
use std::fmt::Display;
use std::io::{IsTerminal as _, Write};
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use esker_common::text::Inert;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use tokio::time::sleep;

use super::error::CliError;

/// How often the progress of a change is redrawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// How the cells of a column are aligned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    Left,
    Right,
}

/// Columns under their headers, two spaces apart, without lines and colours, for users and for
/// `grep`. A row is one line, however long.
pub fn table(headers: &[(&str, Align)], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).force_no_tty();
    table.set_header(headers.iter().map(|(name, _)| *name));
    let inert = |cell: &String| Inert(cell).to_string();
    table.add_rows(rows.into_iter().map(|row| row.iter().map(inert).collect::<Vec<_>>()));
    for (column, (_, align)) in table.column_iter_mut().zip(headers) {
        column.set_padding((0, 2));
        column.set_cell_alignment(match align {
            Align::Left => CellAlignment::Left,
            Align::Right => CellAlignment::Right,
        });
    }
    table.trim_fmt()
}

/// A message on one line, even if its parts contain line breaks.
pub fn one_line(message: impl Display) -> String {
    Inert(&message.to_string().lines().map(str::trim).collect::<Vec<_>>().join(" ")).to_string()
}

/// A text with its control characters escaped, except for the line breaks.
fn inert_lines(text: &str) -> String {
    text.split('\n').map(|line| format!("{}\n", Inert(line))).collect()
}

/// Writes `text` and a newline.
pub fn print(text: &str) -> Result<(), CliError> {
    print_bytes(inert_lines(text).as_bytes())
}

/// Writes exactly these bytes.
pub fn print_bytes(bytes: &[u8]) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(CliError::Output)
}

/// Writes a note for the user to standard error. A failure is ignored, so that the result is still
/// printed.
pub fn note(text: &str) {
    let _ = std::io::stderr().write_all(inert_lines(text).as_bytes());
}

/// A progress line on standard error. It is drawn only on a terminal.
pub fn progress() -> ProgressBar {
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template("[{elapsed}] {msg}") {
        bar.set_style(style);
    }
    bar
}

/// Waits for a change, and meanwhile shows the result of `status` on a terminal. `status` returns
/// `None` if the progress is unknown at the moment.
pub async fn watch<T>(
    change: impl Future<Output = T>,
    status: impl AsyncFn() -> Option<String>,
) -> T {
    if !std::io::stderr().is_terminal() {
        return change.await;
    }
    let bar = progress();
    let changed = tokio::select! {
        changed = change => changed,
        never = draw(&bar, status) => match never {},
    };
    bar.finish_and_clear();
    changed
}

async fn draw(bar: &ProgressBar, status: impl AsyncFn() -> Option<String>) -> Infallible {
    loop {
        if let Some(message) = status().await {
            bar.set_message(message);
        }
        sleep(REDRAW_INTERVAL).await;
    }
}

/// Writes `value` as JSON.
pub fn print_json(value: &impl Serialize) -> Result<(), CliError> {
    let json =
        serde_json::to_string_pretty(value).map_err(|error| CliError::Output(error.into()))?;
    print_bytes((json + "\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_without_colour_or_trailing_space() {
        let rows = [["2", "a"], ["10", "bb"]].map(|row| row.map(str::to_owned).to_vec());
        let text = table(&[("ID", Align::Right), ("NAME", Align::Left)], rows);
        assert_eq!(text, "ID  NAME\n 2  a\n10  bb");
    }

    #[test]
    fn a_cell_cannot_act_on_a_terminal_or_begin_a_row() {
        let text = table(&[("NAME", Align::Left)], [vec!["\x1B[2J<b>\n".to_owned()]]);
        assert_eq!(text, "NAME\n\\x1B[2J<b>\\x0A");
    }

    #[test]
    fn a_long_cell_stays_on_its_line() {
        let cell = "k".repeat(4_096);
        let text = table(&[("KEY", Align::Left)], [vec![cell.clone()]]);
        assert_eq!(text.lines().collect::<Vec<_>>(), ["KEY", &cell]);
    }
}
