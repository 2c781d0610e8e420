apiVersion: v2
name: redirector
description: Serves Services of type LoadBalancer in XDP, with connections that survive the death of a node
version: 0.1.0
appVersion: 0.1.0
