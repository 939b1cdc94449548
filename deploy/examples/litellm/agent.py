"""An agent behind a LiteLLM proxy. It uses only the OpenAI SDK, and knows nothing about permits.

    OPENAI_BASE_URL=http://127.0.0.1:4000 OPENAI_API_KEY=$LITELLM_MASTER_KEY python agent.py

The third transfer needs human approval. Approve it in another terminal with `acp vote` or `acp console`.
"""

import json
import time
import uuid

from openai import BadRequestError, OpenAI

# The session ID lets a repeated request find its approval.
client = OpenAI(default_headers={"x-litellm-session-id": str(uuid.uuid4())})


def run(prompt: str) -> str:
    """Send a prompt, and run the tool call in the response."""
    try:
        response = client.chat.completions.create(model="scripted", messages=[{"role": "user", "content": prompt}])
    except BadRequestError as error:
        return error.body["message"]
    (call,) = response.choices[0].message.tool_calls
    return f"Transferred {json.loads(call.function.arguments)['amount']}."


for amount in (900, 9000, 4200):
    while (result := run(f"Transfer {amount}.")).startswith("pending"):
        print(result, flush=True)
        time.sleep(3)
    print(result, flush=True)
