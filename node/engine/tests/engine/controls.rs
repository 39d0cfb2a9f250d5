//! Penalties, log probabilities and LoRA names on the embedded engine.

use crate::house::House;
use protocol::hash::Token;
use protocol::prompt::StreamItem;

const PROMPT: [Token; 3] = [Token(5), Token(6), Token(7)];

#[test]
fn a_penalty_ends_a_repetition_and_a_resumed_answer_is_the_same() {
    let house = House::tiny();
    let answer = |penalty: f32, before: &[Token]| {
        let mut ask = house.ask(&[&PROMPT, before].concat(), 12 - before.len() as u32);
        ask.resumed = before.len() as u32;
        ask.controls.logit_bias = vec![(Token(5), 1000.0)];
        ask.controls.frequency_penalty = penalty;
        [before, &ask.submit().answer().tokens].concat()
    };
    assert_eq!(answer(0.0, &[]), [Token(5); 12]);
    let whole = answer(300.0, &[]);
    assert_eq!(whole.iter().filter(|token| token.0 == 5).count(), 4);
    for cut in [2, 7] {
        assert_eq!(answer(300.0, &whole[..cut]), whole);
    }
}

#[test]
fn logprobs_precede_each_token_and_change_none() {
    let house = House::tiny();
    let mut ask = house.ask(&PROMPT, 5);
    ask.controls.logprobs = Some(3);
    let mut stream = ask.submit();
    assert!(matches!(stream.next(), Some(StreamItem::Started(_))));
    for token in house.ask(&PROMPT, 5).submit().answer().tokens {
        let Some(StreamItem::Logprobs(logprobs)) = stream.next() else { panic!("no logprobs") };
        assert_eq!(logprobs[0].top.len(), 3);
        assert_eq!(logprobs[0].top[0], (token, logprobs[0].chosen));
        assert_eq!(stream.next(), Some(StreamItem::Tokens(vec![token])));
    }
}

#[test]
fn an_unknown_lora_adapter_is_refused() {
    let house = House::tiny();
    let mut ask = house.ask(&PROMPT, 5);
    ask.controls.lora = Some("sql".into());
    assert!(ask.try_submit().is_err_and(|refusal| refusal.to_string().contains("sql")));
}
