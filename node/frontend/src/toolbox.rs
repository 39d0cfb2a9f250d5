//! Tools that are loaded or removed during a conversation.
//!
//! Each change is written into the message where it happens. The head of the prompt does not
//! change, so the cached prefix stays valid. Only a head without tools gets the first one that is
//! loaded, because templates explain how to call tools only if there are any.

use crate::ask::{self, Ask, ToolChoice};
use model::Message;
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Deferred,
    Callable,
    Removed,
}

struct Entry {
    definition: Message,
    state: State,
    /// The prompt has the definition. Writing it only once keeps the prompt linear in the body.
    written: bool,
}

/// The tools of a request. Methods that change them return the text that tells the model.
#[derive(Default)]
pub(crate) struct Toolbox {
    head: Vec<Message>,
    entries: Vec<Entry>,
    by_name: BTreeMap<String, usize>,
}

fn name_of(definition: &Message) -> String {
    definition["function"]["name"].as_str().unwrap_or_default().to_owned()
}

impl Toolbox {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn entry(&mut self, name: &str) -> Option<&mut Entry> {
        self.entries.get_mut(*self.by_name.get(name)?)
    }

    /// Defines or redefines a tool. A deferred one is hidden until it is loaded; any other goes
    /// into the head of the prompt.
    pub(crate) fn define(&mut self, definition: Message, deferred: bool) {
        let name = name_of(&definition);
        let known = self.entry(&name);
        if known.is_some_and(|known| known.written && known.definition == definition) {
            return;
        }
        if !deferred {
            self.head.push(definition.clone());
        }
        let state = if deferred { State::Deferred } else { State::Callable };
        let entry = Entry { definition, state, written: !deferred };
        match self.entry(&name) {
            Some(known) => *known = entry,
            None => {
                self.by_name.insert(name, self.entries.len());
                self.entries.push(entry);
            }
        }
    }

    /// Makes a tool callable. An unknown name is no error: its server may have disconnected since.
    pub(crate) fn load(&mut self, name: &str) -> String {
        let Some(entry) = self.entry(name) else { return self.remove(name) };
        entry.state = State::Callable;
        if std::mem::replace(&mut entry.written, true) {
            return format!("The tool {name} is available.");
        }
        let definition = entry.definition.clone();
        let notice = format!("The tool {name} is now available:\n{}", *definition);
        if self.head.is_empty() {
            self.head.push(definition);
        }
        notice
    }

    pub(crate) fn remove(&mut self, name: &str) -> String {
        if let Some(entry) = self.entry(name) {
            entry.state = State::Removed;
        }
        format!("The tool {name} is not available.")
    }

    pub(crate) fn remove_all(&mut self) -> String {
        self.entries.iter_mut().for_each(|entry| entry.state = State::Removed);
        "The earlier tools are no longer available.".into()
    }

    fn in_state(&self, states: &[State]) -> Vec<Message> {
        let entries = self.entries.iter().filter(|entry| states.contains(&entry.state));
        entries.map(|entry| entry.definition.clone()).collect()
    }

    /// The tools that `tool_choice` may name.
    pub(crate) fn choosable(&self) -> Vec<Message> {
        self.in_state(&[State::Callable, State::Deferred])
    }

    /// Gives `ask` its tools. Deferred ones that its `tool_choice` needs are loaded at the end.
    pub(crate) fn equip(mut self, ask: &mut Ask) {
        let none_callable = self.in_state(&[State::Callable]).is_empty();
        let needed = |name: &String| match (&ask.tool_choice, &ask.allowed) {
            (ToolChoice::Named(chosen), _) => chosen == name,
            (_, Some(allowed)) => allowed.contains(name),
            (choice, None) => *choice == ToolChoice::Required && none_callable,
        };
        let deferred = self.in_state(&[State::Deferred]);
        let needed = deferred.iter().map(name_of).filter(needed);
        let notices: Vec<String> = needed.map(|name| self.load(&name)).collect();
        if !notices.is_empty() && ask.continues.is_none() {
            ask.messages.push(ask::message("system", notices.join("\n")));
        }
        let callable = self.in_state(&[State::Callable]);
        if !self.in_state(&[State::Removed]).is_empty() {
            ask.allowed.get_or_insert_with(|| callable.iter().map(name_of).collect());
        }
        ask.changed_tools = (callable != self.head).then(|| callable.into());
        ask.tools = self.head.into();
    }
}
