"""The network transport: frames, message codecs, connections and TLS."""
