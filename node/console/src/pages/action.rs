//! The steps of an action: ask for its argument, show its effect and equivalent command for confirmation, then run it.

use axum::{
    Extension,
    body::Body,
    extract::Path,
    response::{IntoResponse as _, Redirect, Response},
};
use pgcapture_api::{lag::Severity, phrase, source::name_of, stream::position_text};
use pgcapture_engine::{codes::config::NO_ROLE, excerpt::excerpt};
use pgcapture_proto::admin::v1::SeekConsumerRequest;

use super::common::{Request, respond};
use crate::{
    action::{Action, Input, Spec},
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, command, paragraph},
        form::{Field, Form},
        frame::Page,
        inline::{button, muted, text},
    },
    params::Params,
    paths,
    visit::Visit,
};

/// Finds the action, and checks the visitor's role and the name of the action's object.
fn find(visit: &Visit, slug: &str, name: &str) -> Result<Spec, Error> {
    let spec = Spec::all()
        .find(|it| it.slug == slug)
        .ok_or_else(|| Error::not_found("there is no such action"))?;
    if !spec.is_permitted(&visit.access) {
        let next = "sign in with a token that has the role operate, or the role dump for dumps";
        return Err(Error::new(
            &NO_ROLE,
            "your roles do not permit this action",
            next,
        ));
    }
    if name.is_empty() {
        return Err(Error::bad_request("the action needs a name"));
    }
    Ok(spec)
}

fn page_of(spec: &Spec, name: &str) -> Page {
    Page::new("", format!("{}: {}", spec.label, excerpt(name))).not_live()
}

pub(super) async fn ask(request: &Request) -> Result<Page, Error> {
    let (name, value) = (request.param("name"), request.param("value").trim());
    let spec = find(&request.visit, &request.name, name)?;
    let (page, address) = (page_of(&spec, name), paths::item("/actions", spec.slug));
    let effect = Card::new("What happens", paragraph(text(spec.effect)));
    let preview = match value.is_empty() {
        true => Ok(None),
        false => preview(request, &spec, name, value).await,
    };
    if let Some(input) = spec.input.filter(|_| value.is_empty() || preview.is_err()) {
        let fields = vec![
            Field::hidden("name", name),
            field(request, input, name, value),
        ];
        let error = preview
            .err()
            .map(|it| Notice::of_error("This cannot be done", &it.diagnostic));
        return Ok(page
            .with_all(error)
            .with(effect.and(Form::get(address, "Continue", fields).cancel_to(spec.page(name)))));
    }
    let mut fields = vec![Field::hidden("name", name), Field::hidden("value", value)];
    fields.extend(
        spec.loss
            .map(|loss| Field::confirmation("confirmed", &format!("I understand that {loss}."))),
    );
    let card = preview?.into_iter().fold(effect, Card::and);
    let card = card
        .and(paragraph(muted("The equivalent command is:")))
        .and(command(spec.command(name, value)));
    let warning = spec
        .loss
        .map(|loss| Notice::new(Severity::Warning, &phrase::capitalized(loss), ""));
    Ok(page
        .with_all(warning)
        .with(card.and(Form::post(address, spec.label, fields).cancel_to(spec.page(name)))))
}

fn field(request: &Request, input: Input, name: &str, value: &str) -> Field {
    match input {
        Input::Node => {
            let snapshot = &request.report.snapshot;
            let owner = snapshot
                .sources
                .sources
                .iter()
                .find(|it| name_of(it) == name)
                .map(|it| &it.owner);
            let others = snapshot
                .cluster
                .members
                .iter()
                .filter(|it| Some(&it.name) != owner);
            Field::select(
                "value",
                "New node",
                value,
                None,
                others.map(|it| it.name.as_str()),
            )
        }
        Input::Position => {
            let label = "New position: earliest, latest, -10m, a time such as 2030-01-31T08:00:00Z, an LSN or a checkpoint";
            Field::text("value", label, value, "-10m").required()
        }
        Input::Tables => Field::text(
            "value",
            "Table or pattern; *.* selects all tables",
            value,
            "public.orders",
        )
        .required(),
    }
}

/// Validates a seek with a dry run, and describes the consumer's old and new position. `None` for other actions.
async fn preview(
    request: &Request,
    spec: &Spec,
    name: &str,
    value: &str,
) -> Result<Option<Html>, Error> {
    if spec.action != Action::SeekConsumer {
        return Ok(None);
    }
    let (uri, to, dry_run) = (name.to_owned(), value.to_owned(), true);
    let response = request
        .visit
        .access
        .api
        .admin()
        .seek_consumer(SeekConsumerRequest { uri, to, dry_run })
        .await?;
    Ok(Some(paragraph(text(
        match response.into_inner().before.map(position_text) {
            Some(before) => format!("It moves from {before} to {value}."),
            None => format!("It does not exist, and is created at {value}."),
        },
    ))))
}

pub(super) async fn run(
    Extension(visit): Extension<Visit>,
    Path(slug): Path<String>,
    body: Body,
) -> Response {
    let failed = |error: Error| respond(&visit, None, Ok(Page::of_error(&error).not_live()));
    let form = match Params::from_form(body).await {
        Ok(form) => form,
        Err(error) => return failed(error),
    };
    let (name, value) = (form.get("name"), form.get("value"));
    let spec = match find(&visit, &slug, name) {
        Ok(spec) if spec.loss.is_some() && form.get("confirmed") != "yes" => {
            return failed(Error::bad_request(
                "the action was not confirmed, so nothing was done",
            ));
        }
        Ok(spec) => spec,
        Err(error) => return failed(error),
    };
    let outcome = spec.run(&visit.access.api, name, value).await;
    let (command, succeeded) = (spec.command(name, value), outcome.is_ok());
    tracing::info!(command = ?excerpt(&command), succeeded, "an operator ran an action in the console");
    match outcome {
        Ok(page) => {
            visit.shared.sampler.refresh().await;
            Redirect::to(&paths::with_query(&page, &[("done", spec.slug)])).into_response()
        }
        Err(error) => {
            let page = page_of(&spec, name)
                .with(Notice::of_error("The action failed", &error.diagnostic).verdict());
            let back = paths::with_query(&paths::item("/actions", spec.slug), &[("name", name)]);
            respond(
                &visit,
                None,
                Ok(page
                    .actions(vec![button(back, "Start again")])
                    .with_status(error.status)),
            )
        }
    }
}
