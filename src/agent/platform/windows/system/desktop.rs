//! Dialogs on the user's desktop.

use std::cell::RefCell;
use std::rc::Rc;

use holdfast_client::console::CliError;
use winsafe::prelude::*;
use winsafe::{HWND, co, gui};

use crate::service::prompt::{Interface, Typed, TypedPin};

const TITLE: &str = "Disk encryption (Holdfast)";
/// The dialog's layout, in pixels at 96 dpi.
const WIDTH: i32 = 520;
const MARGIN: i32 = 16;
const TEXT_HEIGHT: i32 = 136;
const ROW_HEIGHT: i32 = 32;
const LABEL_WIDTH: i32 = 110;
const BUTTON_WIDTH: i32 = 88;

/// The desktop of the session in which this process runs.
pub(crate) struct Desktop;

impl Desktop {
    #[allow(clippy::unnecessary_wraps, reason = "the Linux version needs a dialog program")]
    pub(crate) const fn new() -> Result<Self, CliError> {
        Ok(Self)
    }
}

/// Returns false, because Windows ends all processes of a session when the session ends.
pub(crate) const fn session_has_ended() -> bool {
    false
}

fn failed(error: impl std::fmt::Display) -> CliError {
    CliError::failed(format!("the dialog can't be shown: {error}"))
}

fn add_label(window: &gui::WindowMain, text: &str, top: i32, width: i32, height: i32) {
    let options = gui::LabelOpts {
        text,
        position: gui::dpi(MARGIN, top),
        size: gui::dpi(width, height),
        control_style: co::SS::LEFT | co::SS::NOPREFIX,
        ..Default::default()
    };
    // The handle can be dropped, because the window keeps the control alive.
    drop(gui::Label::new(window, options));
}

/// Adds a labelled field, which hides what is typed unless it `is_visible`.
fn add_field(window: &gui::WindowMain, label: &str, top: i32, is_visible: bool) -> gui::Edit {
    add_label(window, label, top + 3, LABEL_WIDTH, 20);

    let options = gui::EditOpts {
        position: gui::dpi(MARGIN + LABEL_WIDTH, top),
        width: gui::dpi_x(WIDTH - 2 * MARGIN - LABEL_WIDTH),
        control_style: if is_visible {
            co::ES::AUTOHSCROLL
        } else {
            co::ES::AUTOHSCROLL | co::ES::PASSWORD
        },
        ..Default::default()
    };
    gui::Edit::new(window, options)
}

/// Adds a button in the given column, counted from the right. Enter presses the button with the id
/// `OK`, and Escape the one with `CANCEL`.
fn add_button(
    window: &gui::WindowMain,
    text: &str,
    id: co::DLGID,
    column: i32,
    top: i32,
) -> gui::Button {
    let options = gui::ButtonOpts {
        text,
        position: gui::dpi(WIDTH - MARGIN + 8 - column * (BUTTON_WIDTH + 8), top),
        width: gui::dpi_x(BUTTON_WIDTH),
        ctrl_id: id.raw(),
        control_style: if id == co::DLGID::OK { co::BS::DEFPUSHBUTTON } else { co::BS::PUSHBUTTON },
        ..Default::default()
    };
    gui::Button::new(window, options)
}

/// Shows a dialog with a field for each label, and returns their contents; `None` if the user
/// closes it.
fn show_form(
    text: &str,
    labels: &[&str],
    is_visible: bool,
    may_postpone: bool,
) -> Result<Option<Vec<Typed>>, CliError> {
    let rows = (0..).map(|row| MARGIN + TEXT_HEIGHT + row * ROW_HEIGHT);

    // The fallback is unreachable, because `rows` is endless.
    let bottom = rows.clone().nth(labels.len()).unwrap_or_default() + 8;
    let window = gui::WindowMain::new(gui::WindowMainOpts {
        title: TITLE,
        size: gui::dpi(WIDTH, bottom + 26 + MARGIN),
        ex_style: co::WS_EX::TOPMOST,
        ..Default::default()
    });

    add_label(&window, text, MARGIN, WIDTH - 2 * MARGIN, TEXT_HEIGHT - 8);
    let fields: Vec<_> = labels
        .iter()
        .zip(rows)
        .map(|(label, top)| add_field(&window, label, top, is_visible))
        .collect();

    let typed = Rc::new(RefCell::new(None));
    let first_field = fields.first().cloned();
    window.on().wm_set_focus(move |_| {
        first_field.iter().try_for_each(GuiControl::focus)?;
        Ok(())
    });

    let result = Rc::clone(&typed);
    let owner = window.clone();

    // Columns are counted from the right, so OK moves to column 2 if "Later" takes column 1.
    let accept = add_button(&window, "OK", co::DLGID::OK, 1 + i32::from(may_postpone), bottom);
    accept.on().bn_clicked(move || {
        let mut answers = Vec::new();
        for field in &fields {
            answers.push(Typed::new(field.text()?.into_bytes()));
        }
        *result.borrow_mut() = Some(answers);
        owner.close();
        Ok(())
    });

    if may_postpone {
        let owner = window.clone();
        let postpone = add_button(&window, "Later", co::DLGID::CANCEL, 1, bottom);
        postpone.on().bn_clicked(move || {
            owner.close();
            Ok(())
        });
    }

    window.run_main(None).map_err(failed)?;
    Ok(typed.take())
}

fn show_message(text: &str, style: co::MB) -> Result<co::DLGID, CliError> {
    HWND::NULL.MessageBox(text, TITLE, style | co::MB::SETFOREGROUND).map_err(failed)
}

impl Interface for Desktop {
    fn ask(&mut self, text: &str, is_long: bool) -> Result<Option<Typed>, CliError> {
        let may_postpone = true;
        let answers = show_form(text, &["Answer:"], is_long, may_postpone)?;
        Ok(answers.and_then(|mut answers| answers.pop()))
    }

    fn ask_pin(&mut self, text: &str, may_postpone: bool) -> Result<Option<TypedPin>, CliError> {
        let is_visible = false;
        let Some(answers) =
            show_form(text, &["PIN:", "Repeat the PIN:"], is_visible, may_postpone)?
        else {
            return Ok(None);
        };
        let Ok([pin, repeated]) = <[Typed; 2]>::try_from(answers) else { return Ok(None) };
        Ok(Some(TypedPin { pin, repeated }))
    }

    fn confirm(&mut self, text: &str) -> Result<bool, CliError> {
        let style = co::MB::YESNO | co::MB::DEFBUTTON2 | co::MB::ICONQUESTION;
        Ok(show_message(text, style)? == co::DLGID::YES)
    }

    fn inform(&mut self, text: &str) -> Result<(), CliError> {
        show_message(text, co::MB::OK | co::MB::ICONINFORMATION)?;
        Ok(())
    }
}
