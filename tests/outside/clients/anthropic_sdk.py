"""The Anthropic SDK: models, counting, Messages whole and streamed."""
import pathlib
import re
import sys

from anthropic import Anthropic, BadRequestError
from anthropic.types import message_create_params as stable
from anthropic.types.beta import message_create_params as beta

# The frontend's tests try every field in this file, so it must have all that the SDK can send.
samples = (pathlib.Path(__file__).parents[3] / "node/frontend/tests/fields.txt").read_text()
sampled = set(re.findall(r"^[ctr]*m (\w+)", samples, re.MULTILINE))
headers = {"betas", "user_profile_id", "workspace_id"}
for module in [stable, beta]:
    missing = set(module.MessageCreateParamsStreaming.__annotations__) - sampled - headers
    assert not missing, f"add these fields to fields.txt: {missing}"

client = Anthropic(base_url=sys.argv[1], api_key="none")
model = client.models.list().data[0].id
assert client.models.retrieve(model).id == model
schema = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
tools = [{"name": "get_weather", "description": "The weather", "input_schema": schema}]

for stream in [False, True]:
    messages = [{"role": "user", "content": "ASK-WEATHER"}]

    def ask():
        options = {"model": model, "max_tokens": 1000, "messages": messages, "tools": tools}
        if not stream:
            return client.messages.create(**options)
        with client.messages.stream(**options) as events:
            return events.get_final_message()

    counted = client.messages.count_tokens(model=model, messages=messages, tools=tools)
    message = ask()
    assert message.stop_reason == "tool_use", message
    assert [block.type for block in message.content] == ["thinking", "tool_use", "tool_use"]
    assert [block.input for block in message.content[1:]] == [{"city": "Oslo"}, {"city": "Rom"}]
    usage = message.usage
    assert counted.input_tokens == usage.input_tokens + usage.cache_read_input_tokens, usage
    messages.append({"role": "assistant", "content": message.content})
    results = [
        {"type": "tool_result", "tool_use_id": block.id, "content": "RESULT-RAIN"}
        for block in message.content[1:]
    ]
    messages.append({"role": "user", "content": results})
    message = ask()
    assert message.stop_reason == "end_turn", message
    assert message.content[-1].text == "Take an umbrella. 🦀", message
    assert message.usage.cache_read_input_tokens > 0, message

try:
    client.messages.create(model=model, max_tokens=5, messages=[{"role": "king", "content": "x"}])
    raise AssertionError("a wrong role was taken")
except BadRequestError as error:
    assert "messages[0].role" in str(error), error
