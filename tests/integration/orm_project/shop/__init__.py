"""The project around the programs of the guide to Django and SQLAlchemy."""
