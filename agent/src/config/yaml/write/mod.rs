//! Writes YAML with the settings of Patroni's emitter, so that the output matches.
//!
//! Keys are sorted. A string is quoted unless YAML 1.1 reads it back unchanged, so `on` is quoted.

mod resolve;
#[cfg(test)]
mod tests;

use libyaml_safer::{Emitter, Encoding, Event, MappingStyle, ScalarStyle, SequenceStyle};
use serde_json::Value;

pub(super) use self::resolve::split_sexagesimal;

/// The column after which text is folded.
const WIDTH: i32 = 200;

#[derive(Clone, Copy)]
struct Style(MappingStyle, SequenceStyle);

/// Writes `value` in block style: one entry per line, with nested objects indented. The text ends in a newline.
pub(crate) fn block(value: &Value) -> String {
    write(value, Style(MappingStyle::Block, SequenceStyle::Block))
}

/// Writes `value` in flow style (`{a: 1, b: true}`), on one line if the width allows. The text ends in a newline.
pub(crate) fn flow(value: &Value) -> String {
    write(value, Style(MappingStyle::Flow, SequenceStyle::Flow))
}

fn write(value: &Value, style: Style) -> String {
    let mut events = vec![Event::stream_start(Encoding::Utf8), Event::document_start(None, &[], true)];
    add_node(&mut events, value, style);
    events.extend([Event::document_end(true), Event::stream_end()]);

    let mut output = Vec::new();
    let mut emitter = Emitter::new();
    emitter.set_output_string(&mut output);
    emitter.set_width(WIDTH);
    emitter.set_unicode(true);
    for event in events {
        emitter.emit(event).expect("the events are in order, and writing to memory cannot fail");
    }
    drop(emitter);
    String::from_utf8(output).expect("the emitter writes UTF-8")
}

fn add_node(events: &mut Vec<Event>, value: &Value, style: Style) {
    let plain = |text: &str| Event::scalar(None, None, text, true, false, ScalarStyle::Plain);
    match value {
        Value::Null | Value::Bool(_) => events.push(plain(&value.to_string())),
        Value::Number(number) => events.push(plain(&resolve::number_text(number))),
        Value::String(text) => events.push(string(text)),
        Value::Array(items) => {
            events.push(Event::sequence_start(None, None, true, style.1));
            items.iter().for_each(|item| add_node(events, item, style));
            events.push(Event::sequence_end());
        }
        Value::Object(map) => {
            let mut entries = Vec::from_iter(map);
            entries.sort_by_key(|(key, _)| *key);
            events.push(Event::mapping_start(None, None, true, style.0));
            for (key, value) in entries {
                events.push(string(key));
                add_node(events, value, style);
            }
            events.push(Event::mapping_end());
        }
    }
}

fn string(text: &str) -> Event {
    Event::scalar(None, None, text, resolve::reads_as_string(text), true, ScalarStyle::Any)
}
