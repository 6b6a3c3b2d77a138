"""Answers one question for all waits: can an older record still come?"""
