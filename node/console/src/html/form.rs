//! Forms, which work without the script.

use askama::Template;

#[derive(Template)]
#[template(path = "form.html")]
pub(crate) struct Form {
    action: String,
    /// Whether the form changes state. Such a form is sent with POST, and its fields are stacked vertically.
    is_post: bool,
    fields: Vec<Field>,
    submit: &'static str,
    is_dangerous: bool,
    cancel: Option<String>,
}

pub(crate) struct Field {
    name: &'static str,
    label: String,
    value: String,
    is_required: bool,
    kind: Kind,
}

enum Kind {
    Hidden,
    Text {
        example: &'static str,
    },
    Password,
    Checkbox,
    /// The value and the label of each option.
    Select(Vec<(String, String)>),
}

impl Form {
    pub(crate) fn get(action: impl Into<String>, submit: &'static str, fields: Vec<Field>) -> Self {
        Self {
            action: action.into(),
            is_post: false,
            fields,
            submit,
            is_dangerous: false,
            cancel: None,
        }
    }

    pub(crate) fn post(
        action: impl Into<String>,
        submit: &'static str,
        fields: Vec<Field>,
    ) -> Self {
        Self {
            is_post: true,
            is_dangerous: fields.iter().any(|it| matches!(it.kind, Kind::Checkbox)),
            ..Self::get(action, submit, fields)
        }
    }

    pub(crate) fn cancel_to(self, href: String) -> Self {
        Self {
            cancel: Some(href),
            ..self
        }
    }
}

impl Field {
    fn new(name: &'static str, label: &str, value: &str, kind: Kind) -> Self {
        Self {
            name,
            label: label.to_owned(),
            value: value.to_owned(),
            is_required: false,
            kind,
        }
    }

    pub(crate) fn hidden(name: &'static str, value: &str) -> Self {
        Self::new(name, "", value, Kind::Hidden)
    }

    pub(crate) fn text(
        name: &'static str,
        label: &str,
        value: &str,
        example: &'static str,
    ) -> Self {
        Self::new(name, label, value, Kind::Text { example })
    }

    pub(crate) fn password(name: &'static str, label: &str) -> Self {
        Self::new(name, label, "", Kind::Password).required()
    }

    /// A box that must be ticked before a dangerous form is sent.
    pub(crate) fn confirmation(name: &'static str, label: &str) -> Self {
        Self::new(name, label, "yes", Kind::Checkbox).required()
    }

    /// If `none` is set, it labels a first option whose value is empty.
    pub(crate) fn select<'a>(
        name: &'static str,
        label: &str,
        value: &str,
        none: Option<&str>,
        options: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let none = none.map(|label| (String::new(), label.to_owned()));
        let options = options.into_iter().map(|it| (it.to_owned(), it.to_owned()));
        Self::new(
            name,
            label,
            value,
            Kind::Select(none.into_iter().chain(options).collect()),
        )
    }

    pub(crate) fn required(self) -> Self {
        Self {
            is_required: true,
            ..self
        }
    }
}
