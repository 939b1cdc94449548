apiVersion: v2
name: agent-consensus
description: A Byzantine fault-tolerant cluster whose voters approve the tool calls of AI agents
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.31.0-0"
keywords: [ai-agents, authorization, byzantine-fault-tolerance]
