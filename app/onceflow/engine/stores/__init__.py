"""Tasks' state stores and the tables on top of them: cells, codecs, changelogs and sealing."""
