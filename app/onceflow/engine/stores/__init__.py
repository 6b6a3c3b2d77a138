"""The local state stores, and the caches, codecs and changelogs of the tables in them."""
