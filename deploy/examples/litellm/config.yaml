# A LiteLLM proxy that requests a permit for each tool call in a model's response.

model_list:
  # Replace this entry with your own models.
  - model_name: scripted
    litellm_params:
      model: custom_openai/scripted
      api_base: os.environ/MODEL_URL
      api_key: none

general_settings:
  master_key: os.environ/LITELLM_MASTER_KEY

guardrails:
  - guardrail_name: agent-consensus
    litellm_params:
      guardrail: generic_guardrail_api
      api_base: os.environ/ACP_SIDECAR_URL
      # pre_call checks the gate. post_call checks the gate and requests the permits.
      mode: [pre_call, post_call]
      # Without this setting, the agent chooses whether the guardrail runs.
      default_on: true
      # Without these two settings, a streamed tool call reaches the agent before it is judged.
      streaming_buffer_until_moderated: true
      streaming_end_of_stream_only: true
      # Block the response if the sidecar is down, slow or faulty.
      unreachable_fallback: fail_closed
      fail_on_error: true
      timeout: 30
