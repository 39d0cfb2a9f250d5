//! Ending reasoning at its budget: the closing mark joins the answer, and another attempt goes on from
//! there. So it works on every engine that can continue an answer.

use super::{Ask, Out, count};
use protocol::controls::Logprobs;
use protocol::prompt::StreamItem;
use protocol::time::Time;
use protocol::wire::serve::ServeAnswer;

impl Ask {
    /// Looks at the answer, which has grown from `new` on.
    pub(super) fn enforce_budget(&mut self, new: usize, now: Time, out: &mut Vec<Out>) {
        let (answered, latest) = (&self.answered, self.answered.get(new..).unwrap_or_default());
        self.route.budget.take_if(|it| latest.contains(&it.closes));
        let spent = self.route.budget.take_if(|it| count(answered) >= it.tokens);
        let Some(budget) = spent.filter(|it| {
            it.opens.is_none_or(|token| answered.contains(&token))
                && count(answered).saturating_add(count(&it.closing))
                    < self.prompt.limits.max_tokens
        }) else {
            return;
        };
        self.close_both(out);
        self.moved = true;
        self.answered.extend(&budget.closing);
        let certain = vec![Logprobs { chosen: 0.0, top: Vec::new() }; budget.closing.len()];
        let logprobs = self.prompt.controls.logprobs.map(|_| StreamItem::Logprobs(certain));
        let items = logprobs.into_iter().chain([StreamItem::Tokens(budget.closing)]);
        out.extend(items.map(|item| Out::Answer(ServeAnswer::Item(item))));
        self.go_on(now, out);
    }
}
