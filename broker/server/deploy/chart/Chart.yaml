apiVersion: v2
name: corriere
description: The Corriere message broker, alone or as a replicated cluster of three members.
version: 0.1.0
appVersion: "0.1.0"
