//! Collects the spans and events of one test, with a subscriber for its thread.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use super::subscribe;

/// Collects the spans and events of this thread until it is dropped, including those of background work that runs as
/// a task.
pub struct Traced {
    seen: Seen,
    _collecting: DefaultGuard,
}

type Seen = Arc<Mutex<Vec<Traces>>>;

/// A span or an event.
#[derive(Clone, Debug)]
pub struct Traces {
    /// The span's name, or the event's message.
    pub name: String,
    pub level: Level,
    /// The names of the enclosing spans, the outermost first.
    pub context: Vec<&'static str>,
    /// Whether it is a span that has ended.
    pub has_ended: bool,
    fields: BTreeMap<&'static str, String>,
}

impl Traced {
    /// Starts to collect spans and events of this level and above.
    pub fn start(level: LevelFilter) -> Self {
        let seen = Seen::default();
        let subscriber = tracing_subscriber::registry().with(level).with(Collector(Arc::clone(&seen)));
        Self { seen, _collecting: subscribe(subscriber) }
    }

    /// The spans or events of a name, in order. A name of several words matches every message that
    /// contains it, as a search in the log would.
    pub fn all(&self, name: &str) -> Vec<Traces> {
        let matches = |text: &str| if name.contains(' ') { text.contains(name) } else { text == name };
        self.seen.lock().iter().filter(|traces| matches(&traces.name)).cloned().collect()
    }

    /// The only span or event with this name.
    #[track_caller]
    pub fn only(&self, name: &str) -> Traces {
        let [one] = &self.all(name)[..] else { panic!("not one {name:?} in {:#?}", self.seen.lock()) };
        one.clone()
    }

    /// Everything, as text.
    pub fn text(&self) -> String {
        format!("{:#?}", self.seen.lock())
    }
}

impl Traces {
    /// A field as text; empty if it was not recorded.
    pub fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }

    /// The fields that were recorded.
    pub fn fields(&self) -> Vec<&'static str> {
        self.fields.keys().copied().collect()
    }
}

struct Collector(Seen);

/// The index of a span in [`Seen`].
struct At(usize);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Collector {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let span = context.span(id).expect("a span that is new");
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        let around = span.scope().skip(1).map(|span| span.name()).collect();
        let mut seen = self.0.lock();
        span.extensions_mut().insert(At(seen.len()));
        seen.push(fields.traces(span.name(), *span.metadata().level(), around));
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let span = context.span(id).expect("an open span");
        let mut fields = Fields::default();
        values.record(&mut fields);
        if let Some(At(at)) = span.extensions().get() {
            self.0.lock()[*at].fields.extend(fields.0);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let message = fields.0.remove("message").unwrap_or_default();
        let around = context.event_scope(event).into_iter().flatten().map(|span| span.name()).collect();
        self.0.lock().push(fields.traces(&message, *event.metadata().level(), around));
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let span = context.span(&id).expect("a span that ends");
        if let Some(At(at)) = span.extensions().get() {
            self.0.lock()[*at].has_ended = true;
        }
    }
}

#[derive(Default)]
struct Fields(BTreeMap<&'static str, String>);

impl Fields {
    fn traces(self, name: &str, level: Level, mut context: Vec<&'static str>) -> Traces {
        context.reverse();
        Traces { name: name.to_owned(), level, context, has_ended: false, fields: self.0 }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }
}
