//! What stands in a report, whatever it is written as.

use crate::domain::Timestamp;

/// A cell.
#[derive(Debug, Clone, PartialEq)]
pub enum Cell {
    /// A text; may be empty.
    Text(String),
    /// A number.
    Number(u64),
    /// A percentage.
    Percent(f64),
    /// A time; zero for never.
    Time(Timestamp),
}

/// Takes the lines of a report cell by cell, and keeps them in some form.
pub trait Lines: Default + Send + 'static {
    /// Adds a cell to the line.
    fn cell(&mut self, cell: Cell);

    /// The same for a text, which need not be copied first.
    fn text(&mut self, text: &str) {
        self.cell(text.into());
    }

    /// Ends the line.
    fn end(&mut self);

    /// Adds cells, and ends the line.
    fn line(&mut self, cells: impl IntoIterator<Item = Cell>) {
        cells.into_iter().for_each(|cell| self.cell(cell));
        self.end();
    }
}

/// Lines as they are.
#[derive(Debug, Default, PartialEq)]
pub struct Cells {
    /// Those that have ended.
    pub lines: Vec<Vec<Cell>>,
    open: Vec<Cell>,
}

impl Lines for Cells {
    fn cell(&mut self, cell: Cell) {
        self.open.push(cell);
    }

    fn end(&mut self) {
        self.lines.push(std::mem::take(&mut self.open));
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<u64> for Cell {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<Timestamp> for Cell {
    fn from(time: Timestamp) -> Self {
        Self::Time(time)
    }
}
